"""The fault test: real nodes under seeded faults, and the rules that they have to keep.

labs/README.md describes it, and `make faults` runs it.
"""
