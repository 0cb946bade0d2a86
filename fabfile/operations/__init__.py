"""Change what runs: hosts, services, applications and the cluster as a whole."""
