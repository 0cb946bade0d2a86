"""bench.change: deploys on one host under load, compared with Docker Compose and Nomad."""
