"""What ``shadowq init`` writes: the files of a cluster with one machine per region. See docs/init.md."""
