"""Measures whether the node has enough disk space and memory. core/space_reclaimer.py acts on it."""
