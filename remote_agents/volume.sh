#!/bin/sh
# The named volumes of services on this host: a folder each in /var/lib/nexus-volumes.
#
# usage: volume.sh ROOT list [NAME...]   `free BYTES`, and `folder BYTES CHANGED mount|- NAME` of each; CHANGED: unix s
#        volume.sh ROOT users NAME       what may still write there: `orders JSON`, `unit NAME STATE`, `process PID NAME`
#        volume.sh ROOT pack NAME        its content as tar.gz on stdout. Exit code 1: a file changed meanwhile
#        volume.sh ROOT unpack NAME ID   the same from stdin, beside the volume
#        volume.sh ROOT sum NAME [ID]    a sum over names, kinds, modes, owners, times and contents; with ID, of what came
#        volume.sh ROOT commit NAME ID KEPT   what came becomes the volume; what was there is kept as NAME.KEPT
#        volume.sh ROOT aside NAME KEPT  renames it to NAME.KEPT. Both say `kept NAME.KEPT`, unless it was empty
#        volume.sh ROOT drop NAME        deletes it
#        volume.sh ROOT clean NAME       deletes what came and never became the volume
#        volume.sh ROOT empty NAME KEPT FAILED  an empty folder takes its place, and NAME.KEPT is what was there. Is that there
#                                        from a restore that was cut off, what it has left is kept as NAME.FAILED
#        volume.sh ROOT back NAME KEPT FAILED  NAME.KEPT, if it is there, is the volume again; what had its place is NAME.FAILED
#        volume.sh ROOT dump SERVICE PROGRAM [ARGUMENT...]   runs it in the service's container; its output as gzip
#        volume.sh ROOT load SERVICE PROGRAM [ARGUMENT...]   the same, with what comes as gzip on stdin as its input
# Names that begin with a dot are under way. Only `commit`, `aside`, `empty`, `back` and `drop` touch a volume, by renames and under a lock.
# A commit that was cut off between its two renames is finished by whatever comes next.
set -eu
umask 022
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

fail() {
  printf '%s\n' "$1" >&2
  exit 3
}

room() {
  printf 'free %s\n' "$(df --output=avail --block-size=1 "$1" | tail -n 1 | tr -d ' ')"
}

# The worker leaves a mark where a disk was mounted. Without that disk the empty folder is no volume: saved or moved, it would
# take the place of the data.
lacks_its_disk() {
  [ -e ".disk-$1" ] && ! mountpoint -q "$1" && [ -z "$(find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found -print -quit)" ]
}

list() {
  room .
  [ $# -gt 0 ] || set -- *
  for folder in "$@"; do
    if [ ! -d "$folder" ] || lacks_its_disk "$folder"; then continue; fi
    if mountpoint -q "$folder"; then mount=mount; else mount=-; fi
    # a file with several names counts once
    find "$folder/" -printf '%n %D:%i %b %Ts\n' 2>/dev/null | awk -v name="$folder" -v mount="$mount" '
      $4 > changed { changed = $4 }
      $1 == 1 || !seen[$2]++ { blocks += $3 }
      END { printf "folder %.0f %.0f %s %s\n", blocks * 512, changed, mount, name }'
  done
}

# How mountinfo names the volume where it is bound: `DEVICE PATH/`, with the path inside its own file system.
place_of() {
  real=$(readlink -m "$volumes/$1")
  awk -v path="${real#"$root"}/" '
    { at = $5 == "/" ? "" : $5 }
    index(path, at "/") == 1 && length(at) >= longest {
      longest = length(at); place = $3 " " ($4 == "/" ? "" : $4) substr(path, longest + 1)
    }
    END { print place ? place : "none /" }' "$root/proc/1/mountinfo" 2>/dev/null || echo "none /"
}

users() {
  orders=$root/var/lib/nexus-worker/orders.json # after a reboot the worker starts what these name
  [ ! -s "$orders" ] || printf 'orders %s\n' "$(tr -d '\n' <"$orders")"
  systemctl list-units --all --plain --no-legend --full 'nexus-svc-*.service' | awk '{ print "unit", $1, $3 }'
  # Whoever has it bound into a view of its own. What PID 1 sees, too, is a disk that is mounted there. A container that
  # watches the whole host keeps Docker's own mount of the volume, long after that is gone.
  place=$(place_of "$1")
  { grep -sHF -e "/nexus-volumes/$1" -e " ${place%/}" "$root"/proc/[0-9]*/mountinfo || :; } |
    awk -v volume="/nexus-volumes/$1" -v place="$place" -v own="/volumes/nexus-$1/_data" '
    function is_at(end) { return substr($5, length($5) - length(end) + 1) == end }
    is_at(own) { next }
    { pid = $1; sub(/\/mountinfo:.*/, "", pid); sub(/.*\//, "", pid) }
    !index($4 "/", volume "/") && (index($3 " " $4 "/", place) != 1 || is_at("/var/lib" volume)) { next }
    pid == 1 { seen[$4 " " $5] = 1 }
    !(($4 " " $5) in seen) && !told[pid]++ { print pid }' | head -n 20 |
    while read -r pid; do
      printf 'process %s %s\n' "$pid" "$(cat "$root/proc/$pid/comm" 2>/dev/null || echo gone)"
    done
}

pack() {
  ! lacks_its_disk "$1" || fail "$volumes/$1 is not mounted, as it was"
  cd "$1/"
  exec tar --create --file=- --format=posix --numeric-owner --sparse --acls --xattrs --use-compress-program='gzip -1' .
}

unpack() {
  id=$2
  trap 'rm -rf ".incoming-$name-$id"' EXIT
  trap 'exit 129' HUP INT TERM PIPE
  mkdir -m 0700 ".incoming-$1-$2"
  # a dot for each 10 MB: a sign of life
  tar --extract --file=- --gzip --checkpoint=1000 --checkpoint-action=dot --directory=".incoming-$1-$2" \
    --numeric-owner --same-owner --same-permissions --acls \
    --xattrs --xattrs-include='user.*' --xattrs-include=security.capability
  sync -f ".incoming-$1-$2"
  trap - EXIT
  printf 'unpacked\n'
}

sum() {
  cd "${2:+.incoming-}$1${2:+-$2}/"
  {
    # whole seconds, and no size of a folder: file systems differ there. tar leaves sockets out
    find . ! -type s \( -type d -printf 'd %m %U %G %Ts %P\0' -o -printf '%y %m %U %G %Ts %s %P -> %l\0' \) | sort -z
    find . -type f -print0 | sort -z | xargs -0 -r sha256sum --zero --
  } | sha256sum | cut -d ' ' -f 1
}

commit() {
  trap '' HUP INT TERM PIPE # a lost connection must not part the renames
  [ -d ".incoming-$1-$2" ] || fail "what came for $1 is gone"
  ! mountpoint -q "$1" || fail "$volumes/$1 is a disk of its own, which cannot be renamed"
  rm -rf ".ready-$1"
  mv -T ".incoming-$1-$2" ".ready-$1"
  aside "$1" "$3" >.said
  finish "$1"
  sync -f .
  cat .said
}

finish() {
  if [ -d ".ready-$1" ] && [ ! -e "$1" ]; then mv -T ".ready-$1" "$1"; fi
}

aside() {
  [ -e "$1" ] || [ -L "$1" ] || return 0
  if [ -L "$1" ] || ! rmdir "$1" 2>/dev/null; then # an empty folder holds nothing
    [ ! -e "$1.$2" ] || fail "$volumes/$1.$2 is there already"
    mv -T "$1" "$1.$2"
    printf 'kept %s\n' "$1.$2"
  fi
}

empty() {
  ! mountpoint -q "$1" || fail "$volumes/$1 is a disk of its own, which cannot be renamed"
  trap '' HUP INT TERM PIPE
  if [ -e "$1.$2" ]; then
    aside "$1" "$3"
  else
    [ -e "$1" ] || mkdir "$1"
    mv -T "$1" "$1.$2"
  fi
  mkdir "$1"
}

back() {
  [ -d "$1.$2" ] || return 0 # it never left, or is back
  rm -rf ".ready-$1"
  trap '' HUP INT TERM PIPE
  mv -T "$1.$2" ".ready-$1"
  aside "$1" "$3" >.said
  finish "$1"
  cat .said
}

dump() {
  container=nexus-svc-$1
  shift
  exec 3>&1
  # the exit code that counts is not that of gzip
  code=$({ { docker exec "$container" "$@" 4>&- && echo 0 >&4 || echo $? >&4; } | gzip -1 >&3 4>&-; } 4>&1)
  exit "$code"
}

load() {
  container=nexus-svc-$1
  shift
  gzip -dc | docker exec -i "$container" "$@" >/dev/null
  printf 'loaded\n'
}

drop() {
  ! mountpoint -q "$1" || fail "$volumes/$1 is a disk of its own: empty and unmount it by hand"
  rm -rf ".removing-$1"
  [ ! -e "$1" ] || mv -T "$1" ".removing-$1"
  rm -rf ".removing-$1" ".disk-$1"
}

clean() {
  for left in ".incoming-$1"-* ".ready-$1" ".removing-$1"; do rm -rf "$left"; done
}

# None was ever here, or their disk is not mounted. Ends the script, but for what makes the folder.
without_volumes() {
  verb=$1
  shift
  case "$verb" in
    unpack) mkdir -m 0700 "$volumes" ;; # as the worker agent makes it
    aside | drop | clean) exit 0 ;;
    list)
      room "$root/var/lib"
      exit 0
      ;;
    users | dump | load)
      "$verb" "$@"
      exit 0
      ;;
    *) fail "$volumes is not there" ;;
  esac
}

main() {
  root=$1
  verb=$2
  name=${3-}
  volumes=$root/var/lib/nexus-volumes
  shift 2
  case "$verb:$name" in list:) ;; *: | *:.* | *:*/*) exit 64 ;; esac
  [ -d "$volumes" ] || without_volumes "$verb" "$@"
  cd "$volumes" # every other folder is somebody else's
  if [ -n "$name" ]; then
    exec 9>.lock
    flock 9
    finish "$name"
    [ "$verb" != list ] || for each in "$@"; do finish "$each"; done
  fi
  case "$verb" in
    commit | aside | empty | back | drop | clean) "$verb" "$@" ;;
    list | users | pack | unpack | sum | dump | load)
      exec 9>&-
      "$verb" "$@"
      ;;
    *) exit 64 ;;
  esac
}

main "$@"
