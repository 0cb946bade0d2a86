# Update apt's package lists, and store apt's output in $output. Wait up to 5 minutes for another apt process, such as an
# unattended upgrade or one left by a killed command: apt waits for the dpkg lock, but not for the lock on the lists.
# shellcheck disable=SC2120  # apt's options are optional
fetch_lists() {
  tries=60
  while ! output=$(apt-get update -qq "$@" 2>&1); do
    tries=$((tries - 1))
    case $tries:$output in
      0:*) break ;;
      *"ould not get lock"* | *"nable to lock"*) sleep 5 ;;
      *) break ;;
    esac
  done
}
