"""Connect to hosts over SSH and run commands on them."""
