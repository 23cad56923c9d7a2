"""Recovery from rollbacks of etcd or disks and from the loss of a quorum, and the cleanup of what was deleted."""
