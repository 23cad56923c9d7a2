"""Which message a receive gets next. Begin with ``order.py``."""
