"""Record who changed the cluster, when and with which command."""
