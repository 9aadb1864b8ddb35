"""Experiments with real processes: faults, networks, a cluster and benchmarks."""
