"""What the labs and the release checks share.

`node` starts a node and talks to it, and `waiting` waits with a time limit. `namespaces` isolates a
run from its machine, `seeds` starts such runs, and `wiring` builds a network inside one. `line` and
`disk` make a network and a disk slow and `clock` a clock wrong, with C programs that `native`
compiles. `snapshot` takes a folder back in time.
"""
