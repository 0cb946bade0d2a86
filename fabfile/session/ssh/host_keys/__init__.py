"""Verify and pin SSH host keys."""
