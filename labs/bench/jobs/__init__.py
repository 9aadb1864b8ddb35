"""The same jobs on knhk-mesh and on other task systems (docs/internals/performance.md)."""
