"""End-to-end tests of first deploys to servers with a provider's firewall rules."""
