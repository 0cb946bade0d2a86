"""The cluster's keys, secrets and inventory: stored on the managers, and cached in the state directory."""
