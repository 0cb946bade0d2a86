"""Tests for the text of a host plan: change lines, diffs and the summary."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from fabfile.deploy.plan.diff import HostPlan, describe_host_plan, diff_host, render_actions, summarize_host_plan
from fabfile.session.facts.manifest import File, Manifest, text_file
from fabfile.session.facts.model import FileFact
from tests.support.hosts.script_host import sha256_hex
from tests.support.samples.cluster import bare_facts, desired_manifest, facts_for


def file_plan(file: File, content: bytes | None, mode: str = "0644") -> HostPlan:
    """Plan one desired file for a host on which it has `content`, or is absent if that is None."""
    files = (
        {}
        if content is None
        else {file.path: FileFact(sha256_hex(content), mode, file.owner, file.group, len(content), content)}
    )
    return diff_host("h1", Manifest(files=(file,)), bare_facts(files=files))


def test_missing_generation_record_is_listed() -> None:
    manifest = Manifest(files=(text_file("/a", "a"),))
    plan = diff_host("h1", manifest, replace(facts_for(manifest), current=None, manifest=Manifest()))
    assert not plan.is_empty
    assert list(describe_host_plan(plan)) == [f"~ record generation {manifest.id}"]


@given(st.text("abc\n", min_size=1), st.text("xyz\n", min_size=1), st.sampled_from(["/etc/x/secret.key", "/secrets/k"]))
def test_secrets_are_never_shown(before: str, after: str, path: str) -> None:
    """A file is secret if its path contains `secret`. Covers creation, update and removal."""
    marked_before, marked_after = f"OLD-PASSWORD{before}", f"NEW-PASSWORD{after}"
    file = text_file(path, marked_after)
    old = text_file(path, marked_before)
    plans = [
        file_plan(file, None),
        file_plan(file, marked_before.encode()),
        diff_host("h1", Manifest(), facts_for(Manifest(files=(old,)))),
    ]
    for plan in plans:
        text = "\n".join(describe_host_plan(plan))
        assert "PASSWORD" not in text + repr(plan) + summarize_host_plan(plan) + render_actions(plan, "op")
        assert "(secret, not shown)" in text


def test_updated_file_shows_unified_diff() -> None:
    plan = file_plan(text_file("/etc/x", "a\nB\n"), b"a\nb\n")
    assert list(describe_host_plan(plan)) == [
        "~ /etc/x (0644 root:root)",
        "    --- on the host",
        "    +++ desired",
        "    @@ -1,2 +1,2 @@",
        "     a",
        "    -b",
        "    +B",
    ]
    assert list(describe_host_plan(plan, diffs=False)) == ["~ /etc/x (0644 root:root)"]


def test_created_or_removed_file_has_no_diff_header() -> None:
    assert list(describe_host_plan(file_plan(text_file("/etc/x", "a\n"), None))) == [
        "+ /etc/x (0644 root:root)",
        "    @@ -0,0 +1 @@",
        "    +a",
    ]
    removal = diff_host("h1", Manifest(), facts_for(Manifest(files=(text_file("/etc/x", "a\n"),))))
    assert list(describe_host_plan(removal))[:3] == ["- /etc/x", "    @@ -1 +0,0 @@", "    -a"]


def test_permission_change_shows_old_and_new_without_diff() -> None:
    plan = file_plan(text_file("/etc/x", "a\n", "0600"), b"a\n", "0666")
    assert list(describe_host_plan(plan)) == ["~ /etc/x (0666 root:root → 0600 root:root)"]


def test_binary_shows_origin_instead_of_diff() -> None:
    lines = list(describe_host_plan(diff_host("w1", desired_manifest("w1"), bare_facts())))
    [line] = [line for line in lines if line.startswith("+ /usr/local/bin/consul")]
    assert line == "+ /usr/local/bin/consul HashiCorp's release 1.22.7 (0755 root:root)"


def test_summary_counts_files_and_lists_unit_actions() -> None:
    assert summarize_host_plan(diff_host("w1", desired_manifest("w1"), bare_facts())) == (
        "54 files, start nexus-firewall, start nexus-network, start nexus-mesh, start consul, "
        "start nexus-router, start nexus-dns, start nexus-peer, start nexus-worker, start nexus-delivery, "
        "start nexus-metrics, start nexus-standby-receiver, start nexus-standby-barrier"
    )
    assert summarize_host_plan(file_plan(text_file("/a", "a"), None)) == "1 file"
