"""Back up, list, check, download and restore the volumes of services."""
