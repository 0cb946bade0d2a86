"""The Debian release of the lab's nodes: options, mirror selection, images and the Compose file."""

from __future__ import annotations

import io
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.common.errors import InputError
from fabfile.lab import commands as lab_commands
from fabfile.lab import compose, demo_services, node_image, nodes, os_releases
from fabfile.lab.os_releases import OsReleases

TRIXIE = "Hash: SHA256\n\nOrigin: Debian\nLabel: Debian\nSuite: stable\nCodename: trixie\nDate: x\n"


@pytest.mark.parametrize(
    ("nodes", "spare", "current", "expected"),
    [
        ("", "", None, OsReleases()),
        ("13", "", None, OsReleases("13", "13")),
        ("", "13", None, OsReleases("12", "13")),
        ("13", "12", None, OsReleases("13", "12")),
        ("12", "", None, OsReleases()),
        ("", "", OsReleases("12", "13"), OsReleases("12", "13")),
        ("13", "", OsReleases(), OsReleases("13", "13")),
        ("", "12", OsReleases("12", "13"), OsReleases()),
        ("", "13", OsReleases("13", "13"), OsReleases("13", "13")),
    ],
)
def test_omitted_options_keep_the_current_release(
    nodes: str, spare: str, current: OsReleases | None, expected: OsReleases
) -> None:
    assert os_releases.select_os_releases(nodes, spare, current) == expected


@pytest.mark.parametrize("text", ["11", "trixie", "13.1", " 13", "own"])
def test_unsupported_release_is_rejected(text: str) -> None:
    with pytest.raises(InputError, match=r"--debian .*: must be one of 12, 13"):
        os_releases.validate_os_release("--debian", text)


def fake_mirrors(responses: dict[str, str]) -> Callable[[str], str]:
    def read(url: str) -> str:
        if url not in responses:
            raise OSError("HTTP Error 404: Not Found")
        return responses[url]

    return read


def test_first_mirror_with_the_release_is_selected() -> None:
    """A third-party archive that has a suite of the same name is skipped too."""
    sites = ["http://old.example/debian", "http://docker.example/debian", "http://a.example/debian"]
    read = fake_mirrors(
        {
            "http://docker.example/debian/dists/trixie/InRelease": TRIXIE.replace("Origin: Debian", "Origin: Docker"),
            "http://a.example/debian/dists/trixie/InRelease": TRIXIE,
        }
    )
    assert os_releases.apt_source_line("13", sites, read) == "deb http://a.example/debian trixie main"


@pytest.mark.parametrize(
    ("sites", "reason"),
    [
        (["http://u:secret@old.example/debian"], "old.example: HTTP Error 404: Not Found"),
        (["http://x.example/debian"], "x.example: its trixie suite is not from Debian"),
        ([], "none is configured"),
    ],
)
def test_no_mirror_error_lists_reasons_without_passwords(sites: list[str], reason: str) -> None:
    read = fake_mirrors({"http://x.example/debian/dists/trixie/InRelease": "<html>welcome</html>"})
    with pytest.raises(os_releases.NoMirrorError) as error:
        os_releases.apt_source_line("13", sites, read)
    assert error.value.message == f"no apt mirror of this machine has Debian 13 (trixie): {reason}"
    assert "secret" not in error.value.message


def test_other_release_is_bootstrapped_from_the_given_mirror() -> None:
    """Without a source line as its last argument, mmdebstrap uses its default mirror."""
    line = "deb http://a.example/debian trixie main"
    assert node_image.bootstrap_command("trixie", line)[-3:] == ["trixie", "-", line]
    assert node_image.bootstrap_command("bookworm")[-2:] == ["bookworm", "-"]
    assert node_image.render_dockerfile("13").startswith("FROM debian:13\n")


def test_image_tag_identifies_the_release() -> None:
    tags = {release: node_image.image_tag(release) for release in os_releases.SUITES}
    assert len(set(tags.values())) == 2
    assert {release: node_image.image_os_release(tag) for release, tag in tags.items()} == {r: r for r in tags}
    assert node_image.image_os_release("nexus-lab-node:debian99-0123456789ab") == "12"


def test_spare_of_another_release_has_its_own_image_and_volume() -> None:
    """Docker on Debian 12 must not see data that Docker on Debian 13 wrote. The other nodes are unchanged."""
    plain = yaml.safe_load(compose.render_compose("nexus-lab-node:a"))
    mixed: dict[str, Any] = yaml.safe_load(compose.render_compose("nexus-lab-node:a", "nexus-lab-node:debian13-b"))
    spare, before = mixed["services"].pop("spare"), plain["services"].pop("spare")
    assert mixed["services"] == plain["services"]
    assert (spare["image"], spare["volumes"]) == ("nexus-lab-node:debian13-b", ["spare-docker-debian13:/var/lib/docker"])
    assert before["volumes"] == ["spare-docker:/var/lib/docker"]
    assert {**spare, "image": 0, "volumes": 0} == {**before, "image": 0, "volumes": 0}
    assert "spare-docker-debian13" in mixed["volumes"]
    assert compose.render_compose("nexus-lab-node:a", "nexus-lab-node:a") == compose.render_compose("nexus-lab-node:a")


def test_current_releases_are_read_from_the_compose_file(tmp_path: Path) -> None:
    """A missing or corrupt file means that there is no lab."""
    assert nodes.current_os_releases(tmp_path) is None
    file = compose.compose_file(tmp_path)
    for current in (OsReleases(), OsReleases("12", "13"), OsReleases("13", "13")):
        file.write_text(compose.render_compose(node_image.image_tag(current.nodes), node_image.image_tag(current.spare)))
        assert nodes.current_os_releases(tmp_path) == current
    for corrupt in ("", "services: [", "services: {m1: {}}", "[]"):
        file.write_text(corrupt)
        assert nodes.current_os_releases(tmp_path) is None


@pytest.fixture
def image_uploads(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """Record the nodes that `lab.up` would upload the demo image to, so that a running lab is not touched."""
    calls: list[list[str]] = []
    monkeypatch.setattr(demo_services, "worker_nodes", lambda: ["w1"])
    monkeypatch.setattr(demo_services, "ensure_demo_image", calls.append)
    return calls


@pytest.fixture
def up_calls(monkeypatch: pytest.MonkeyPatch, image_uploads: list[list[str]]) -> list[OsReleases]:
    """Record the releases that `lab.up` would start, given a Debian 12 lab."""
    calls: list[OsReleases] = []
    monkeypatch.setattr(nodes, "up", lambda _, **options: calls.append(options["desired"]))
    monkeypatch.setattr(nodes, "current_os_releases", OsReleases)
    monkeypatch.setattr(demo_services, "ensure_demo_secret", lambda: None)
    monkeypatch.setattr("sys.stdin", io.StringIO())  # a terminal would get a prompt
    return calls


@pytest.mark.linux
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"debian": "14"}, "--debian 14: must be one of 12, 13"),
        ({"spare_debian": "sid"}, "--spare-debian sid: must be one of 12, 13"),
        ({"debian": "13"}, "may hold a cluster\nhint: remove them with inv lab.down, then run inv lab.up --debian 13"),
        ({"spare_debian": "13"}, "add --yes to skip the prompt"),
    ],
)
def test_up_refuses_to_replace_existing_nodes(
    up_calls: list[OsReleases], capsys: pytest.CaptureFixture[str], options: dict[str, str], message: str
) -> None:
    """The nodes may hold a cluster. The spare can be replaced with --yes."""
    with pytest.raises(Exit):
        lab_commands.up(Context(), **options)
    assert message in capsys.readouterr().err
    assert up_calls == []


@pytest.mark.linux
def test_up_with_yes_replaces_only_the_spare(
    up_calls: list[OsReleases], image_uploads: list[list[str]], capsys: pytest.CaptureFixture[str]
) -> None:
    """Requesting the current release needs no confirmation."""
    lab_commands.up(Context(), debian="12")
    lab_commands.up(Context(), spare_debian="13", yes=True)
    assert up_calls == [OsReleases(), OsReleases("12", "13")]
    assert image_uploads == [["w1"], ["w1"]]
    assert "spare (127.0.7.7), Debian 13, for adding a host" in capsys.readouterr().err
