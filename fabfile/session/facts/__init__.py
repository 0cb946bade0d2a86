"""Describe the state of a host, as reported by the probe."""
