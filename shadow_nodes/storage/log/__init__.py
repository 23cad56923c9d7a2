"""The segment files in which log_store.py keeps the log."""
