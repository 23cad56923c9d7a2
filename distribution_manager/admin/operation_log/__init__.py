"""Reading and replaying a queue's operation log."""
