"""Evaluate the needrestart configuration with Perl, as needrestart does."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from fabfile.session.facts.paths import MANAGED_UNITS, NEEDRESTART_FILE
from tests.support.samples.cluster import desired_manifest

PRINT_DEFERRED = """
my %nrconf = (override_rc => {qr(^dbus) => 0});
eval do { local $/; <STDIN> }; die $@ if $@;
for my $unit (@ARGV) { print "$unit\\n" if grep { $unit =~ /$_/ && !$nrconf{override_rc}{$_} } keys %{$nrconf{override_rc}} }
"""


@pytest.mark.skipif(not shutil.which("perl"), reason="requires perl")
def test_all_cluster_units_are_deferred_and_other_settings_remain() -> None:
    [config] = (file.content for file in desired_manifest("w1").files if file.path == NEEDRESTART_FILE)
    deferred = [*MANAGED_UNITS, "nexus-svc-web.service", "nexus-netns@web.service", "containerd.service", "dbus.service"]
    argv = ["perl", "-e", PRINT_DEFERRED, *deferred, "ssh.service", "consul-template.service"]
    assert subprocess.run(argv, input=config, capture_output=True, check=True).stdout.decode().split() == deferred
