"""What clients feel when a region fails: ``python -m benchmarks.failover``. ../README.md has the method."""
