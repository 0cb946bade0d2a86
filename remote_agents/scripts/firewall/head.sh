#!/bin/sh
# Load the cluster's firewall rules and record a checksum of the active rules, which the probe later uses to detect drift.
# If ufw manages the firewall, they are ufw rules with the comment `nexus`. Other rules are not changed, except that each
# chain listed in firewall.coexist gets a jump to a managed chain as its first rule.
#
# usage: firewall.sh load [ROOT]     load /etc/nexus/firewall.nft (or firewall.ufw) and
#                                    firewall.coexist, and remove the rules that firewall.coexist no longer lists
#        firewall.sh reload [ROOT]   the same, but only if already loaded; used after another program has set its rules
#        firewall.sh check [ROOT]    record for the alerts agent whether the loaded rules are still active
#        firewall.sh drop [ROOT]     remove the managed table, and the managed rules in other tables
#        firewall.sh list-coexist [ROOT]   print the active rules that correspond to firewall.coexist
# ROOT is "" on a real host. Each line of firewall.ufw has the arguments of one `ufw allow`, or is blank or a # comment.
set -eu
LC_ALL=C
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export LC_ALL PATH

# Global variables, set by main:
#   root                          ROOT
#   ufw_file, coexist_file        the paths of firewall.ufw and firewall.coexist, which may not exist
#   record, coexist_record        files with two checksums: of the rules file, and of the active rules after it was loaded
#   inactive_marker               a file that exists while the last check found the rules removed or modified
