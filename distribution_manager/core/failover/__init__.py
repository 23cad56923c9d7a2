"""Who is healthy, who should own a shard, and how requests reach that owner. See docs/design/takeovers.md."""
