"""Track each update of a service, and revert a version that fails."""
