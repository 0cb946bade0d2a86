"""Create the files of a new project: `init`."""
