"""Health, metrics, and the routes that show what the cluster does."""
