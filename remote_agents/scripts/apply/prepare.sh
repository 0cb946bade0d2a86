# Prepare a commit: stage each new file next to its destination, record the generation, and arm the firewall undo timer.

# `back_up_displaced PATH`: back up a file that is about to be replaced, unless a deploy wrote its content. A managed file
# that was edited by hand is saved as PATH.edited, because clean.sh preserves only the backups of unmanaged files.
back_up_displaced() {
  [ -f "$root$1" ] || return 0
  displaced_checksum=$(sha256sum <"$root$1")
  [ ! -f "$store/${displaced_checksum%% *}" ] || return 0
  copy=$state/generations/$id/displaced$1
  if grep -qsF "file$tab$1$tab" "$state/current/manifest"; then copy=$copy.edited; fi
  mkdir -p "${copy%/*}"
  cp --preserve=ownership,timestamps "$root$1" "$copy"   # the umask sets the mode to 0600
  say "step save $copy"
}

# Stage each file as PATH.nexus-new-ID. Every write that can fill the disk happens here. Large files are hard links into the
# store. A run stages all the files that it commits, so it never installs a partial copy from an interrupted run.
stage_files() {
  large_blobs=$(cd "$store" && find . -size +2047 -type f | tr '\n' ' ')
  remove_staged "$id" "$dir"
  while IFS=$tab read -r path mode owner group checksum; do
    [ -n "$path" ] || continue
    staged=$root$path.nexus-new-$id
    [ -d "$root${path%/*}" ] || (umask 022 && mkdir -p "$root${path%/*}")
    back_up_displaced "$path"
    case " $large_blobs" in
      *" ./$checksum "*) if ln "$store/$checksum" "$staged" 2>/dev/null; then
        set_owner "$owner" "$group" "$staged"
        chmod "$mode" "$staged"
        continue
      fi ;;
    esac
    # shellcheck disable=SC2046  # expands to zero or four arguments
    install -m "$mode" $(owner_options "$owner" "$group") "$store/$checksum" "$staged"
  done <<EOF
$files
EOF
}

# New firewall rules can lock the operator out, so start and verify a timer that reverts them before anything changes.
# Only a new SSH login extends or cancels the timer (fabfile/deploy/rollout/apply.py).
arm_firewall_undo() {
  grep -q "^unit${tab}nexus-firewall.service" "$dir/actions" && [ -z "$root" ] || return 0
  rm -f "$state/firewall.undone"
  if grep -q "^unit${tab}nexus-firewall.service${tab}stop" "$dir/actions"; then   # removal cannot cause a lockout
    rm -f "$state/firewall.armed"
    systemctl stop nexus-firewall-undo.timer 2>/dev/null || :
    return 0
  fi
  if [ -f /etc/nexus/firewall.ufw ] || grep -q /etc/nexus/firewall.ufw "$dir/manifest"; then return 0; fi
  command -v nft >/dev/null 2>&1 ||
    fail "nftables is not installed; install the package, or set firewall: false in hosts.yml; nothing was changed"
  systemctl stop nexus-firewall-undo.timer 2>/dev/null || :
  # A dead client's timer fires at about the time at which its cluster lock expires, so its undo may be running now.
  for _ in $(seq 100); do
    case "$(systemctl is-active nexus-firewall-undo.service)" in active | *activating) sleep 0.2 ;; *) break ;; esac
  done
  cp -p /etc/nexus/firewall.nft "$state/firewall.before" 2>/dev/null || : >"$state/firewall.before"
  nft list table inet nexus >"$state/firewall.ruleset" 2>/dev/null || : >"$state/firewall.ruleset"
  cp "$dir/firewall-undo.sh" "$state/firewall-undo.sh"
  rm -f "$state/firewall.undone"             # again, because the previous timer may have fired since
  systemctl reset-failed nexus-firewall-undo.service 2>/dev/null || :   # otherwise the unit name stays in use
  systemd-run --quiet --unit=nexus-firewall-undo --on-active=45 --timer-property=AccuracySec=100ms \
    /bin/sh "$state/firewall-undo.sh" "$state" || fail "failed to arm the firewall undo timer; nothing was changed"
  systemctl is-active --quiet nexus-firewall-undo.timer ||
    fail "the firewall undo timer is not active; nothing was changed"
  : >"$state/firewall.armed"                 # lets a boot, which discards the timer, revert the rules
  say "step arm the firewall undo timer (45 s)"
}

# On a slow host whose operator has disconnected, the timer can fire before the new rules are loaded. Run the undo again then.
repeat_early_firewall_undo() {
  [ -e "$state/firewall.undone" ] || return 0
  /bin/sh "$state/firewall-undo.sh" "$state" </dev/null || :
  say "step undo the firewall rules: no SSH login confirmed them in time"
}

prepare() {
  stage_files
  mkdir -p "$state/generations/$id"
  replace_file "$dir/manifest" "$state/generations/$id/manifest"
  replace_file "$dir/actions" "$state/generations/$id/actions"
  replace_file "$dir/apply.sh" "$state/apply.sh"
  arm_firewall_undo
  sync -f "$state"
}
