"""Goodput and latency when clients offer more than a link, a manager or a disk can take."""
