"""The simulation of messages that travel between queues: dead letters, copies, notices, redrive, repair, restore."""
