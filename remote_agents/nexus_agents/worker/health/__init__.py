"""Run health checks, publish their results, and explain failures and restarts."""
