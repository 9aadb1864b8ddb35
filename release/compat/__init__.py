"""The checks that the programs of the last release still work. release/compat.mk runs them."""
