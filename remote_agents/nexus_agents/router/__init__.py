"""The router agent, which turns the network table into a host's packet rules and DNS names."""
