# Family load: consume CPU or memory in a dedicated systemd unit.
# faults: burn-cpu CORES|all; eat-memory MB
families="$families load"

load_handles() { case "$fault" in burn-cpu | eat-memory) ;; *) return 1 ;; esac; }

load_check() {
  if [ "$fault" = burn-cpu ]; then
    [ "${1:-}" = all ] || require_range cores "${1:-}" 1 256
    return
  fi
  require_range mb "${1:-}" 1 1000000
  has python3 || refuse "python3 is not installed"
  available=$(sed -n 's/^MemAvailable: *\([0-9]*\) kB/\1/p' /proc/meminfo)
  [ "$available" -gt $((($1 + 64) * 1024)) ] || refuse "only $((available / 1024)) MB of memory are free; 64 MB must remain free"
}

# The last argument tags the processes: load_present searches every command line on the host for it.
# RuntimeMaxSec stops the unit as a last resort. OOMScoreAdjust makes it the first target of the OOM killer.
load_inject() {
  amount=$1
  set -- --unit="nexus-fault-$id-load" --property=RuntimeMaxSec=$((ttl + 15))
  if [ "$fault" = burn-cpu ]; then
    [ "$amount" != all ] || amount=$(nproc)
    # On a worker, the load stands for a busy service and has the same priority.
    [ ! -e "$root/etc/systemd/system/nexus.slice" ] || set -- "$@" --slice=nexus.slice
    launch "$@" /bin/sh "$fault_dir/fault.sh" "$root" run "$id" burn "$amount" "load-of-$id."
  else
    launch "$@" --property=MemoryMax=$((amount + 64))M --property=MemorySwapMax=0 --property=OOMScoreAdjust=1000 \
      /bin/sh "$fault_dir/fault.sh" "$root" run "$id" eat "$amount" "load-of-$id."
  fi
}

load_applied() { load_present; }
load_present() { grep -qsa "[l]oad-of-${id}[.]" /proc/[0-9]*/cmdline; }
load_undo() { ctl stop "nexus-fault-$id-load.service" 2>/dev/null || ! load_present; }

load_run() {
  case "$1" in
    burn) burn "$2" ;;
    eat) eat "$2" "$3" ;;
  esac
}

burn() {
  loops=$1
  while [ "$loops" -gt 0 ]; do
    (while :; do :; done) &
    loops=$((loops - 1))
  done
  wait
}

# Write to each page, because untouched pages use no memory.
eat() {
  exec python3 -I -c 'import sys, time
b = bytearray(int(sys.argv[1]) << 20)
for offset in range(0, len(b), 4096):
    b[offset] = 1
time.sleep(1e6)' "$1" "$2"
}

load_has_leftovers() { load_present; }
load_sweep() { ctl stop "nexus-fault-$id-load.service" 2>/dev/null || :; }
