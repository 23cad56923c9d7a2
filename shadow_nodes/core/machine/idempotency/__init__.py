"""Nothing happens twice: clients' retries (``retries.py``), managers' (``sessions.py``), and FIFO deduplication."""
