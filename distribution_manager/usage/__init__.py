"""Usage: what clients did, by hour, queue and access key. The meter counts, the recorder saves, the ledger keeps."""
