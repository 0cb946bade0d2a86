"""Add, list and remove deploy keys."""
