"""Benchmarks: `clients` and `jobs` in Python, and `peers`, a Cargo workspace of its own."""
