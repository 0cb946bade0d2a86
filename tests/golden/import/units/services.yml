# Generated from site.service, report.service, report.timer by inv service.import. Comments mark open decisions and
#   unsupported settings.
#
# Before the first deploy:
#   inv secrets.set API_TOKEN
#
# Ignored (not needed or built in): After, Description, NoNewPrivileges, Restart, Type, WantedBy.

services:
  site:
    # StateDirectory: /var/lib/site is now the volume site, which starts empty
    # ExecStart: /srv/site/venv/bin/gunicorn must exist on every worker that can run it; or upload it with source:
    #   DIRECTORY
    # volumes: it can still write to /srv/site; paths that it only reads need no volume
    # network: host: the firewall opens only port and ports to the cluster, and only publish to other clients
    command: >-
      sh -c 'ulimit -n 65536 && /srv/site/bin/prepare && exec /srv/site/venv/bin/gunicorn --workers $WORKERS --bind
      0.0.0.0:8000 site.wsgi'
    port: 8000
    env:
      LOG_LEVEL: info
      WORKERS: 3
    volumes: [site:/var/lib/site, /srv/site]
    secrets: [API_TOKEN]
    user: site:www-data
    working_dir: /srv/site
    memory: 512M
    cpu: 1.5
    stop_timeout: 30
    network: host

  report:
    # ExecStart: /srv/site/bin/report must exist on every worker that can run it; or upload it with source: DIRECTORY
    # OnCalendar: *-*-* 03:00:00: was in the host's time zone and is now in UTC; schedule accepts a time_zone
    command: [/srv/site/bin/report, --to, the whole team]
    user: site
    network: host
    schedule: {cron: "*-*-* 03:00:00", catch_up: true}
