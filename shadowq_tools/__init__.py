"""What people run against a cluster: the command line, local clusters, drills, backups, the bridge and the proxy."""
