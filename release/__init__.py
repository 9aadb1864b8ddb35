"""The packages of a release: `make dist` and `make dist-check`."""
