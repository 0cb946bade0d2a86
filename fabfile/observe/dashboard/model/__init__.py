"""Turn the collected state into the values that the page shows."""
