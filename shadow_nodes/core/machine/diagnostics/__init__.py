"""What operators can ask about a queue's messages and consumers."""
