#!/bin/sh
# Remove an application's sources and static files that nothing needs, and the remains of its interrupted uploads.
#
# usage: prune-sources.sh ROOT APP source/SERVICE/VERSION… static/SERVICE/VERSION…
# The other arguments are the versions to retain. A version that is in use on this host is also retained. Prints
# `removed SERVICE VERSION` for each of the others. The caller holds the application's lock, so it has no upload running.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

is_retained() {
  case "$needed" in *" $kind/$service/$version "*) return 0 ;; esac
  # rm would empty a mount
  if grep -qsF -e "/$service/$version/" -e "/$service/$version " /proc/self/mountinfo; then return 0; fi
  if [ "$kind" = source ]; then
    grep -qsF "/$service/$version" "$root"/run/systemd/system/nexus-*.service
  else
    # The load balancer serves earlier versions to pages that are still open. Its links outlive a removed service.
    case "$needed" in *" static/$service/"*) ;; *) return 1 ;; esac
    [ -n "$(find "$root/var/lib/nexus-balancer/static/$service" -lname "*/$version" 2>/dev/null)" ]
  fi
}

# Succeed if a needed version of the service is missing. The next deploy resumes its upload.
awaits_upload() {
  for item in $needed; do
    case "$item" in "$kind/$service/"*) [ -d "$directory/${item##*/}" ] || return 0 ;; esac
  done
  return 1
}

# Rename first, because a partly removed tree must not keep its name.
remove_tree() {
  [ -d "$1" ] || return 0
  mv -T "$1" "$directory/.old"
  rm -rf "$directory/.old"
}

prune_service() {
  service=${directory##*/}
  rm -rf "$directory"/.old "$directory"/.new* "$directory"/.part-*
  for path in "$directory"/*; do
    version=${path##*/}
    if [ ! -d "$path" ] || is_retained; then continue; fi
    remove_tree "$directory/.$version.clone"
    remove_tree "$path"
    rm -f "$directory/.$version.manifest"
    printf 'removed %s %.12s\n' "$service" "$version"
  done
  if awaits_upload; then return 0; fi
  rm -rf "$directory/.incoming"
  if [ -z "$(ls "$directory")" ]; then rm -rf "$directory"; fi
}

prune_kind() {
  kind=$1
  for directory in "$2"/*; do
    grep -qsxF -e "$app" "$directory/.app" || continue
    # A fetch from a peer locks the directory, and must not lose files before it renames them.
    if flock -n 9; then prune_service; fi 9<"$directory"
  done
}

main() {
  root=$1 app=$2
  shift 2
  needed=" $* "
  prune_kind source "$root/var/lib/nexus-releases"
  prune_kind static "$root/var/lib/nexus-static"
}

main "$@"
