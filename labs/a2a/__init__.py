"""The official A2A SDKs, directly and through the mesh. `make a2a` runs them."""
