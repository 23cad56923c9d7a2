"""The routes for single queues and their messages, also those of bridges."""
