"""Queues with several shards: where sends and receives go, and how shards come and go. See docs/design/scale.md."""
