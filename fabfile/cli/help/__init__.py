"""The help screens, and the data from which the command reference is generated."""
