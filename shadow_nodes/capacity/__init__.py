"""Measures whether the node has enough disk space and memory. core/checkpoint_scheduler.py acts on it."""
