"""Add, remove, replace, drain and maintain hosts."""
