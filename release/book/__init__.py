"""Builds the manual with mdBook, and checks its contents and links."""
