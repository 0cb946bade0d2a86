"""Manage services: deploy, scale, restart, roll back, run commands and read logs."""
