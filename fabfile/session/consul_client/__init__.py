"""Access Consul over SSH: the API, ACLs, quorum, snapshots and the cluster lock."""
