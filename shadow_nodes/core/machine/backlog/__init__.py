"""Where a queue's messages wait: in memory or in the store. Begin with ``memory_window.py``."""
