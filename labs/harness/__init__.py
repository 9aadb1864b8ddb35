"""What the labs and the release checks share.

`node` starts a node and talks to it, and `waiting` waits with a time limit. `namespaces` isolates a
run from its machine, and `wiring` builds a network inside that.
"""
