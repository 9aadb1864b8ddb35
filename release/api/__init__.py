"""Lists the public Rust API from rustdoc's JSON, and compares it with that of the last release.

`workspace` finds the public paths, `syntax` prints types, `facts` describes each item, and
`listing` stores and compares the descriptions. ADR 0087 says why this is not cargo-semver-checks.
"""
