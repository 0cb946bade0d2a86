"""The cluster network: the WireGuard mesh between the hosts, its requirements, and the test of its links."""
