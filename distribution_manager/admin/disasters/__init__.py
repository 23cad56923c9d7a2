"""Backup and restore, and recovery from rollbacks and from the loss of a quorum."""
