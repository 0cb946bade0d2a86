"""The commands that act on hosts."""
