"""Tests of the gate's checks on a single host, and of the account of deploy keys."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nexus_agents.access import artifacts, journal, sshd
from nexus_agents.access.account import Process, processes_to_end
from nexus_agents.access.calls import RULES
from nexus_agents.access.source_upload import check_manifest
from nexus_agents.protocol.access import ACCOUNT_SHELL, GATE_PROGRAMS, GATE_SCRIPTS, Refused, Scope, ServiceScope
from nexus_agents.protocol.call_messages import ImageName, Retained
from nexus_agents.protocol.call_rows import Call, Shell
from nexus_agents.protocol.source_manifest import FILE, LINK, Entry, encode_manifest

DEFAULTS = (
    "pubkeyauthentication yes\nauthenticationmethods any\nauthorizedkeysfile .ssh/authorized_keys\nforcecommand none\n"
)


@pytest.mark.parametrize(
    ("old", "new", "obstacle"),
    [
        ("", "", ""),
        ("", "allowusers root\nallowusers nexus-*@10.0.0.0/8\n", ""),
        ("", "allowusers root\n", "AllowUsers"),
        ("", "allowgroups sudo\n", "AllowGroups"),
        ("", "denyusers *\n", "DenyUsers"),
        ("methods any", "methods publickey,password", "AuthenticationMethods"),
        (".ssh/authorized_keys", "/etc/ssh/keys/%u", "AuthorizedKeysFile"),
        ("command none", "command /bin/true", "ForceCommand"),
    ],
)
def test_settings_of_sshd_that_refuse_the_account_are_found(old, new, obstacle):
    found = sshd.find_obstacles(sshd.parse_settings(DEFAULTS.replace(old, new, 1)))
    assert [text.split()[0] for text in found] == ([obstacle] if obstacle else [])


def test_removal_ends_all_but_the_calls_of_valid_keys():
    processes = [
        Process(10, 1, ["sshd: nexus-deploy"]),
        Process(11, 10, ["python3", ACCOUNT_SHELL, "-c", "ci 1"]),
        Process(20, 1, ["sshd: nexus-deploy"]),
        Process(21, 20, ["python3", ACCOUNT_SHELL, "-c", "old 2"]),
        Process(30, 1, ["sshd: nexus-deploy"]),
    ]
    assert processes_to_end(processes, {"ci 1"}) == {20, 21, 30}


@pytest.mark.parametrize(
    "option", ["--unit=consul.service", "--unit=nexus-svc-*", "+", "--file=/etc/shadow", "--vacuum-size=1"]
)
def test_journal_options_that_select_more_are_refused(option):
    assert journal.checked_options(["NEXUS_SERVICE=shop_web"], ["shop_web"])
    with pytest.raises(Refused):
        journal.checked_options(["NEXUS_SERVICE=shop_web", option], ["shop_web"])


@pytest.mark.parametrize(
    "entry",
    [
        Entry(path="passwd", kind=LINK, target="/etc/passwd"),
        Entry(path="other", kind=LINK, target="../../blog_site"),
        Entry(path="large", kind=FILE, size=11 << 30, sha256="0" * 64),
        Entry(path="a/" * 200 + "deep", kind=FILE, sha256="0" * 64),
    ],
)
def test_manifest_that_a_key_may_not_install_is_refused(entry):
    assert check_manifest(encode_manifest([Entry(path="index.html", kind=FILE, sha256="0" * 64)]), is_static=True)
    with pytest.raises(ValueError, match=r"link|GiB|invalid entry"):
        check_manifest(encode_manifest([entry]), is_static=True)


def test_zipapp_has_each_program_that_an_operator_would_send():
    rows = [rule.row for rule in RULES]
    assert {row.module for row in rows if isinstance(row, Call) and row.sent} == {*GATE_PROGRAMS}
    assert {row.usage.split()[0] for row in rows if isinstance(row, Shell) and not row.command} == {*GATE_SCRIPTS}


@pytest.mark.parametrize("rest", ["@/../../containers/other", ":1/../../other", "@other"])
def test_name_of_an_image_leads_to_no_other_object(rest):
    with pytest.raises(Refused, match="is invalid"):
        artifacts.inspect_image(Mock(), ImageName(f"ghcr.io/me/web{rest}"))


@pytest.mark.parametrize(("age", "retained"), [(3600, ["source/shop_api/aa"]), (-3600, [])])
def test_prune_retains_what_has_arrived_since_the_scope_was_written(tmp_path, monkeypatch, age, retained):
    (directory := tmp_path / "var/lib/nexus-releases/shop_api/aa").mkdir(parents=True)
    directory.with_name(".app").write_text("shop")
    monkeypatch.setattr(artifacts, "ROOT", tmp_path)
    monkeypatch.setattr(artifacts, "run_script", run := Mock())
    scope = Scope(at=time.time() - age, services={"shop_api": ServiceScope(is_changeable=True)})
    artifacts.prune_sources(SimpleNamespace(app="shop", scope=scope), Retained("shop", []))
    run.assert_called_once_with("prune-sources", "shop", *retained)
