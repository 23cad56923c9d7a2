"""Logs and snapshots over HTTP: between nodes, and for backups, restores and recoveries."""
