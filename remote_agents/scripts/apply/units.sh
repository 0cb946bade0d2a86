# Unit actions of a commit: stop, enable, daemon-reload, then start, restart or reload, and write the stamps.

# `unit_failed UNIT`: record the failure, and print systemctl's error and the unit's log.
unit_failed() {
  failed_units="$failed_units $1"
  while read -r line; do say "log $line"; done <"$state/.err"
  ctl status --no-pager --lines 20 "$1" 2>&1 | while read -r line; do say "log $line"; done
}

# Stop the units that are being removed before their files are deleted, because the files define the stop commands.
stop_units() {
  rows unit "$generation/actions" | sed -n "s/${tab}stop\$//p" | while read -r unit; do
    if ctl disable --quiet --now "$unit" 2>/dev/null; then rm -f "$state/stamps/$unit"; fi
    if [ "$unit" = nexus-router.service ] && [ -z "$root" ]; then remove_routing </dev/null 2>/dev/null; fi
    say "step stop $unit"
  done
}

# Use one call and --no-reload, or systemd reloads every unit on the host after each one.
enable_units() {
  ctl enable --quiet --no-reload "$@" 2>/dev/null || for unit; do
    ctl enable --quiet --no-reload "$unit" 2>"$state/.err" || unit_failed "$unit"
  done
}

# Run daemon-reload only if a unit file changed or was removed, or if systemd considers a managed unit broken or missing and
# would not start it. That happens after a reload while the file was absent. systemd loads a new unit when it is started.
reload_systemd() {
  installed=$(rows file "$generation/manifest" | sed -n "s|^/etc/systemd/system/\([^$tab]*\).*|\1|p" | tr '\n' ' ')
  # shellcheck disable=SC2046  # unit names; a drop-in maps to its unit, which may not exist on the host
  if grep -q "^drop$tab/etc/systemd/" "$generation/actions" ||
    ctl show -p Id -p LoadState -p NeedDaemonReload -- $(printf '%s\n' "$installed" | sed 's|[.]d/[^ ]*||g; s|@[.]|@any.|g') |
    awk -v installed="$installed" '
      BEGIN { split(installed, names, " "); for (n in names) units["Id=" names[n]] }
      /^Id=/ { managed = $0 in units }
      $0 == "NeedDaemonReload=yes" || managed && /^LoadState=(not-found|error|bad-setting)$/ { needed = 1 }
      END { exit !needed }'; then
    ctl daemon-reload
  fi
}

# `run_verb UNIT VERB`: run a unit action. The stamp is written only on success, so that the next plan retries a failure.
run_verb() {
  # If a socket's service has just reached its start limit, the next connection would fail the socket again.
  case $1 in *.socket) ctl reset-failed "${1%.socket}.service" </dev/null 2>/dev/null || : ;; esac
  # shellcheck disable=SC2086  # empty or one option
  ctl $no_block "$2" "$1" </dev/null || return 1
  while IFS=$tab read -r name _ _ restart reload; do
    if [ "$name" = "$1" ]; then printf '%s %s\n' "$restart" "$reload" >"$state/stamps/.$1"; fi
  done <<EOF
$(rows unit "$generation/manifest")
EOF
  mv "$state/stamps/.$1" "$state/stamps/$1"
}

run_verbs() {
  verbs=$(rows unit "$generation/actions" | sed "/${tab}stop\$/d")
  # shellcheck disable=SC2046  # unit names, one per line
  [ -z "$verbs" ] || enable_units $(printf '%s\n' "$verbs" | cut -f 1)
  reload_systemd
  while IFS=$tab read -r unit verb; do
    case "$unit $failed_units " in " "* | *" $unit "*) continue ;; esac
    if run_verb "$unit" "$verb" 2>"$state/.err"; then say "step $verb $unit"; else unit_failed "$unit"; fi
    if [ "$unit" = nexus-firewall.service ]; then repeat_early_firewall_undo; fi
  done <<EOF
$verbs
EOF
  rm -f "$state/.err"
}
