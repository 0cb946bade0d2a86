"""The checks that `doctor` runs, by subject."""
