"""Store, generate and share the cluster's secrets."""
