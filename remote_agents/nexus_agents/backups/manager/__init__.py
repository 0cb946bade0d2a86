"""The managers' part of backups: the key service, and the primary's maintenance of repositories."""
