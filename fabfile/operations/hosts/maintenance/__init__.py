"""Reboot hosts, update their packages and restart their units, one host at a time."""
