"""Goodput and latency when clients offer more than a link, a CPU or a disk can take."""
