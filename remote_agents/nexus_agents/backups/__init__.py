"""Back up volumes with restic, restore them, and prove that they can be restored."""
