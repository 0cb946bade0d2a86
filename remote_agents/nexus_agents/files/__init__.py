"""The file service, with which managers provide secrets, project files, registry logins and certificates."""
