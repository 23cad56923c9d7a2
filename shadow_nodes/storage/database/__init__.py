"""The SQLite database of a node's store. Begin with ``sqlite.py``."""
