# Generated from deploy.yml by inv service.import. Comments mark open decisions and unsupported settings.
#
# Before the first deploy:
#   inv secrets.set RAILS_MASTER_KEY
#   inv secrets.set SHOP_DB_PASSWORD
#   inv secrets.set POSTGRES_PASSWORD
#   set MAIL_HOST in your environment, or in .env next to this file
#   keep this file next to config/init.sql
#
# volumes: shop_storage, shop-db-data start empty, each on the first worker that runs a service with that volume
#
# Ignored (not needed or built in): aliases, builder.arch, registry.

services:
  shop:
    # servers: 192.0.2.10, 192.0.2.11: it can now run on any worker; use labels to select workers
    # replicas: skipped: 2 instances cannot share the volume shop_storage, which is stored on one host; use 1, or all
    #   for separate data on every worker. If every worker sees the same data (NFS), use {source: shop_storage, target:
    #   /rails/storage, shared: true}
    image: ghcr.io/example/shop
    build: .
    port: 80
    check: /up
    env: &shop-env
      DB_HOST: shop-db
      MAIL_HOST: ${MAIL_HOST}
      PRICE: 5$$$
    volumes: [{source: shop_storage, target: /rails/storage, writers: [shop, shop-job]}]
    secrets: {RAILS_MASTER_KEY: RAILS_MASTER_KEY, DB_PASSWORD: SHOP_DB_PASSWORD}
    assets: /rails/public/assets
    depends_on: [shop-db]
    stop_timeout: 30
    domain: shop.example.org
    timeout: 30
    init: false

  shop-job:
    # servers: 192.0.2.12: it can now run on any worker; use labels to select workers
    image: ghcr.io/example/shop
    build: .
    args: [bin/jobs]
    env: *shop-env
    volumes: [shop_storage:/rails/storage]
    secrets: {RAILS_MASTER_KEY: RAILS_MASTER_KEY, DB_PASSWORD: SHOP_DB_PASSWORD}
    depends_on: [shop]
    stop_timeout: 30
    init: false

  shop-db:
    # host: 192.0.2.12: its data stays on the first worker that runs it; use labels to select one
    image: postgres:16
    env:
      POSTGRES_USER: shop
    volumes: [shop-db-data:/var/lib/postgresql/data]
    secrets: [POSTGRES_PASSWORD]
    files: [config/init.sql:/docker-entrypoint-initdb.d/init.sql]
    publish: [127.0.0.1:5432:5432]
    init: false
