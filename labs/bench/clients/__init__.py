"""Benchmarks of what a Python agent gets from real nodes (docs/internals/performance.md)."""
