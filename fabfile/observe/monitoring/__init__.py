"""Alerts, logs, metrics and the audit log."""
