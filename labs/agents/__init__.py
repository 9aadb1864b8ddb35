"""Runs Claude Code, Codex and agent frameworks against a scripted model on loopback."""
