"""Start a project, from probed hosts and local files or from another tool's files."""
