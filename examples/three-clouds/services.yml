services:
  web:
    build: ./app  # built for both amd64 and arm64
    port: 8000
    replicas: all  # so that one is beside each member of the database
    memory: 128M  # a 1 GB host with all roles offers about 460M
    check: /health
    domain: app.example.org
    release: [flask, --app, web, migrate]
    database: db
    near: db  # requests go to the host of the database's leader

  db:
    postgres: 17
    replicas: 3
