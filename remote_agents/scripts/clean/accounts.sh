# Remove the managed accounts, and reset the one kernel setting that a managed unit changes.

remove_accounts() {
  {
    rows user
    other_rows user | sed "s/\$/${tab}other/"
    sed -n "s/^\(nexus-svc-[^:]*\):.*/\1/p" "$root/etc/passwd"
  } | while IFS=$tab read -r name home other; do
    entry=$(grep "^$name:" "$root/etc/passwd") || continue
    prior_state=$(origin_of user "$name")
    if [ -n "$other" ] && [ "$prior_state" != found ] && exists "$home"; then
      say "left the account $name (home directory $home): $unmanaged_reason"
      continue
    fi
    case "$prior_state:$entry" in
      created:* | unknown:nexus-*) ;;
      unknown:*::"$home":/usr/sbin/nologin) ;; # matches accounts created by apply/accounts.sh, but none from a package
      unknown:*)
        say "left the account $name: it may have existed before the first deploy"
        continue
        ;;
      *) continue ;;
    esac
    if output=$(live userdel "$name" 2>&1); then
      if grep -qs "^$name:" "$root/etc/group"; then live groupdel "$name" 2>/dev/null || :; fi
      say "step remove the account $name"
    else
      say "left the account $name: $output"
    fi
  done
}

# The account of deploy keys is in no manifest. The agents remove it, with its sessions and its socket.
remove_deploy_keys() {
  grep -qs '^nexus-deploy:.*:/usr/local/lib/nexus/gate-shell$' "$root/etc/passwd" || return 0
  if output=$(live sh -c 'echo {} | /usr/bin/python3 -I /usr/local/lib/nexus/nexus-agents.pyz access-install' 2>&1); then
    say "step remove the deploy keys"
  else
    say "left the account nexus-deploy: $output"
  fi
}

# caddy.service enables tcp_migrate_req. Restore the kernel default (0) unless the operator's sysctl files set it.
reset_kernel() {
  setting=$root/proc/sys/net/ipv4/tcp_migrate_req
  if ! rows unit | grep -qx caddy.service || [ ! -w "$setting" ] || [ "$(cat "$setting")" = 0 ]; then return 0; fi
  for settings in etc/sysctl.conf etc/sysctl.d run/sysctl.d usr/local/lib/sysctl.d usr/lib/sysctl.d; do
    if grep -rqs tcp_migrate_req "$root/$settings"; then return 0; fi
  done
  echo 0 >"$setting"
  say "step reset net.ipv4.tcp_migrate_req to 0"
}
