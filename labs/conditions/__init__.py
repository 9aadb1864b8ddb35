"""Real nodes under the conditions of real machines: slow lines, slow disks, and a lost machine.

Each case prints its figures, and fails if it misses a limit. labs/README.md describes them.
"""
