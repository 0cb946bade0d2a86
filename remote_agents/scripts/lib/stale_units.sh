# Print `stale UNIT` for each system unit with a process that maps a deleted executable or library.
stale_units() {
  grep -lsE ' r-xp .* /(usr|lib|lib64|bin|sbin|opt)/.* \(deleted\)$' "$root"/proc/[0-9]*/maps 2>/dev/null |
    while read -r maps; do
      sed -n 's|/nexus\(_backups\)\{0,1\}\.slice/|/system.slice/|
        s|^[0-9]*:[^:]*:.*/system\.slice/\(system-[^/]*\.slice/\)\{0,1\}\([^/]*\.service\).*|stale \2|p' \
        "${maps%maps}cgroup" 2>/dev/null || :
    done | sort -u
}
