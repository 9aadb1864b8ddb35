"""Benchmarks of what a Python agent gets from real nodes. docs/PERFORMANCE.md describes them."""
