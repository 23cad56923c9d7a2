"""The routes for nodes, placement and upgrades."""
