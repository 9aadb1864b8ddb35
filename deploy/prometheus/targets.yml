# List either the addresses of `--metrics` or the collectors (port 8889). With both, nodes count twice.
- targets: ["127.0.0.1:9464"]
