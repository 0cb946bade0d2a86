"""Read and edit the operator's files: hosts.yml, services.yml and the state directory."""
