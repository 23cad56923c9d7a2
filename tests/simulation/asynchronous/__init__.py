"""The simulation of asynchronous queues."""
