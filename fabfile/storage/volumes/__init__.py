"""List, move, rename and remove the volumes of services."""
