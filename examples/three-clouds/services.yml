services:
  web:
    build: ./app  # built for both amd64 and arm64
    port: 8000
    replicas: 3
    memory: 128M  # a 1 GB host with all roles offers about 460M
    check: /
    domain: app.example.org
