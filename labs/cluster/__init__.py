"""Runs the Helm chart on a real control plane, and its pods as processes in namespaces."""
