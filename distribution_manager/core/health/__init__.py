"""What managers tell each other of their shards and of etcd, and whether a queue is available."""
