# Family publish: simulate a bad deploy by publishing a version of a service that exits immediately.
# faults: bad-release SERVICE
families="$families publish"

publish_handles() {
  case "$fault" in bad-release) service_unit "${1:-}" ;; *) return 1 ;; esac
  unit=                                      # it targets the service on all hosts, not a local unit
}

publish_check() {
  has python3 || refuse "python3 is not installed"
  [ -f "$root/etc/nexus/orchestrator.json" ] || refuse "this host is not a manager, so it cannot publish a version"
  reason=$(publish_call save "$1") || case $? in
    2) refuse "the agents on this host are too old for this drill: run inv deploy" ;;
    *) refuse "$reason" ;;
  esac
}

publish_inject() { publish_call publish "$1"; }
publish_applied() { publish_present; }

# If Consul is unreachable, assume that the bad version is still published.
# shellcheck disable=SC2086  # the name contains no spaces
publish_present() { [ -e "$fault_dir/injected" ] && [ "$(publish_call observe $fault_args)" != absent ]; }

# shellcheck disable=SC2086  # the name contains no spaces
publish_undo() { [ ! -e "$fault_dir/injected" ] || publish_call undo $fault_args; }

publish_needs_consul() { :; }

# `publish_call VERB SERVICE`: run the agents' chaos/bad_release.py. On failure, its output is the reason.
publish_call() {
  timeout 20 python3 -I "$root/usr/local/lib/nexus/nexus-agents.pyz" bad-release /run/consul/http.sock \
    "$root/etc/nexus/secret-orchestrator-token" "$fault_dir/saved" "$id" "$@" </dev/null 2>&1 9<&-
}
