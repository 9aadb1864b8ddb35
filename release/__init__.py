"""The packages of a release: `make dist`, `make dist-check` and `make arm-check`."""
