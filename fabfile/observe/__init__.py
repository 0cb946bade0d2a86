"""Find out what is wrong: alerts, logs, metrics, diagnostics and the dashboard."""
