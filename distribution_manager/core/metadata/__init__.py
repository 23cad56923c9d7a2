"""The cluster's metadata in etcd: this manager's cache of it, and the transactions that change queues."""
