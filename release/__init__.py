"""The packages and the manual of a release: `make dist`, `dist-check`, `arm-check` and `book`."""
