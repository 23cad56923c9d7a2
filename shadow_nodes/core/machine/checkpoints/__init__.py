"""The state as rows of a store, and its digest. Begin with ``checkpoint.py``."""
