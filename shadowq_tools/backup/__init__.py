"""Backups of a running cluster, and restores. They run in the command, not in a manager: docs/design/recovery.md."""
