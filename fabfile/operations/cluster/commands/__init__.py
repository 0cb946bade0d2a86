"""The `consul`, `consul-ui`, `secrets.*`, `snapshot.*` and `upgrade` commands."""
