# Entry point.

main() {
  root=${2:-}
  ufw_file=$root/etc/nexus/firewall.ufw
  coexist_file=$root/etc/nexus/firewall.coexist
  record=$root/run/nexus-firewall.loaded
  coexist_record=$root/run/nexus-firewall.coexist
  inactive_marker=$root/run/nexus-firewall.inactive
  case "$1" in
    load) load ;;
    reload) [ ! -e "$record" ] || load ;;
    check) check ;;
    drop) drop ;;
    list-coexist) [ ! -f "$coexist_file" ] || active_coexist_rules ;;
    *)
      echo "usage: firewall.sh load|reload|check|drop|list-coexist [ROOT]" >&2
      exit 64
      ;;
  esac
}

main "$@"
