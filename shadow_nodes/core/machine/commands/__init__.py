"""What the log's commands do to the state. machine.py dispatches them."""
