"""Answer `inv requests` from Caddy's access log."""
