"""Finds damaged records, and repairs them from other nodes: see docs/design/storage.md."""
