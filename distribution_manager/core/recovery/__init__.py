"""What is done when etcd or disks are back in an older state, and how nodes forget what was deleted."""
