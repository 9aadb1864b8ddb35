"""The fault test: real nodes under seeded faults, and the rules that they have to keep.

docs/TESTING.md describes it, and `make faults` runs it.
"""
