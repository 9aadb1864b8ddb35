"""Runs Claude Code and Codex against a scripted model on loopback."""
