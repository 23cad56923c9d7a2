"""Regions that fail as real ones do: silently, at a distance, and with their member of etcd."""
