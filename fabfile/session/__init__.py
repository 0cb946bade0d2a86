"""Connect a command to the hosts, Consul, the operator's files and the terminal."""
