"""The fixture puts this directory on the PYTHONPATH of child processes."""
