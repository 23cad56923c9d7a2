"""A whole cluster of real processes on one machine, for development and drills."""
