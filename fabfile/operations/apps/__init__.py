"""List and remove applications."""
