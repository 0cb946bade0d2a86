# Example alerting rules for Prometheus. The `host` label contains the host's name.
groups:
  - name: nexus
    rules:
      - alert: NexusNoPrimary
        expr: absent(nexus_orchestrator_primary == 1)
        for: 1m
        annotations: {summary: "No manager is primary: instances are not being scheduled."}
      - alert: NexusHostUnreachable
        expr: up{job=~"nexus-.*"} == 0
        for: 2m
        annotations: {summary: "{{ $labels.host }} is unreachable."}
      - alert: NexusServiceDown
        expr: sum by (service) (nexus_service_up) == 0
        for: 1m
        annotations: {summary: "No instance of {{ $labels.service }} passes its check."}
      - alert: NexusDiskFull
        expr: nexus_host_filesystem_available_bytes / nexus_host_filesystem_size_bytes < 0.15
        for: 10m
        annotations: {summary: "{{ $labels.mountpoint }} on {{ $labels.host }} has less than 15% free space."}
      - alert: NexusClockSkew
        expr: abs(nexus_host_clock_offset_seconds) > 1
        for: 5m
        annotations: {summary: "The clock of {{ $labels.host }} is off by more than 1 s."}
      - alert: NexusBackupFailing
        expr: min by (volume, destination) (nexus_backup_healthy) == 0
        for: 1m
        annotations: {summary: "The backup of {{ $labels.volume }} to {{ $labels.destination }} failed or is overdue."}
      - alert: NexusRestoreDrillFailing
        expr: min by (volume) (nexus_backup_drill_healthy) == 0
        annotations: {summary: "The restore drill of {{ $labels.volume }} failed or is overdue."}
