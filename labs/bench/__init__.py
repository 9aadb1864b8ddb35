"""Benchmarks: `clients` in Python, and `peers`, which is a Cargo workspace of its own."""
