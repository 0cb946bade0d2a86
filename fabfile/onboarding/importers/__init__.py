"""Convert Compose files, Kamal files and Procfiles to services.yml."""
