# Save this as /etc/vector/vector.yaml on each host to send the cluster's logs to a log server. It requires Vector
# (https://vector.dev), which Nexus Ops does not install or manage.
sources:
  journal:
    type: journald          # saves its position, so no logs are lost while the server is down

transforms:
  cluster:                  # selects what `nexus logs` shows; omit it to send the whole journal
    type: filter
    inputs: [journal]
    condition: |
      unit = string(._SYSTEMD_UNIT) ?? ""
      starts_with(unit, "nexus-") || unit == "consul.service" || unit == "caddy.service"

sinks:
  server:
    type: loki              # or elasticsearch, http, syslog over `socket`, …
    inputs: [cluster]
    endpoint: https://logs.example.com
    encoding: {codec: json}
    labels: {host: "{{ host }}", unit: "{{ _SYSTEMD_UNIT }}"}
