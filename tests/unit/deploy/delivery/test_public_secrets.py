"""Tests that a deploy refuses to publish a secret in a static site or a maintenance page."""

from __future__ import annotations

import gzip
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from fabfile.common.errors import InputError
from fabfile.deploy.delivery.build_sources import build_and_pack_sources
from fabfile.session.workspace.services_file import load_services_file
from tests.support.cli_types import RunCli
from tests.support.samples.api_keys import PUBLIC_KEYS, SECRET_KEYS
from tests.support.samples.cluster import CLUSTER

KEY = SECRET_KEYS["Stripe"]
SITE = "static: public, domain: a.test"
PAGE = "image: a, port: 80, domain: a.test, maintenance: "


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("NEXUS_CACHE", str(tmp_path / "cache"))
    (tmp_path / "public").mkdir()
    return tmp_path


def pack(project: Path, keys: str = SITE) -> list[str]:
    """Run the local steps of a deploy, and return their output."""
    (project / "services.yml").write_text(f"services: {{web: {{{keys}}}}}")
    cluster, output = replace(CLUSTER, source=project / "hosts.yml"), list[str]()
    build_and_pack_sources(cluster, load_services_file(cluster), output.append)
    return output


def refusal(project: Path, keys: str = SITE) -> str:
    with pytest.raises(InputError) as error:
        pack(project, keys)
    assert KEY[8:20] not in f"{error.value.message} {error.value.hint}"
    return error.value.message


@pytest.mark.parametrize("name", ["app.js", "app.js.map", "index.html", "guide.md", "config.example", "app.wasm"])
def test_static_file_with_a_secret_key_is_refused_unless_allowed(project: Path, name: str) -> None:
    (project / "public" / name).write_text(f'\n{"a();" * 10_000}Stripe("{KEY}")')
    assert f"{name} would publish a Stripe secret key on line 2" in refusal(project)
    assert pack(project, f"{SITE}, static_allow: [{name}]") == []
    assert name in refusal(project, f"{SITE}, static_allow: [other.js]")


def test_key_at_a_chunk_boundary_of_a_large_bundle_is_refused(project: Path) -> None:
    (project / "public/app.js").write_text(";" * ((1 << 20) - 4) + KEY)
    assert "app.js" in refusal(project)


def test_public_and_example_keys_are_published_without_a_warning(project: Path) -> None:
    (project / "public/app.js").write_text("\n".join(PUBLIC_KEYS.values()))
    (project / "public/empty.js").touch()
    (project / "public/damaged.js.gz").write_bytes(b"\x1f\x8bdamaged")
    assert pack(project) == []


def test_file_that_was_clean_is_checked_again_after_a_change(project: Path) -> None:
    (project / "public/app.js").write_text(KEY.replace("sk_", "pk_"))
    assert pack(project) == []
    (project / "public/app.js").write_text(KEY)
    assert refusal(project) == refusal(project)


def test_output_of_the_build_is_checked(project: Path) -> None:
    assert "app.js" in refusal(project, f"{SITE}, build: [git, config, --file, public/app.js, a.b, {KEY}]")


def test_compressed_file_and_site_in_a_tar_file_are_checked(project: Path) -> None:
    (project / "public/app.js.gz").write_bytes(gzip.compress(b";" * 100_000 + KEY.encode()))
    shutil.make_archive(str(project / "site"), "gztar", project / "public")
    assert "app.js.gz" in refusal(project)
    assert "app.js.gz" in refusal(project, "static: site.tar.gz, domain: a.test")


@pytest.mark.parametrize("form", ["zip", "gztar"])
@pytest.mark.parametrize(("name", "content"), [("app.js", KEY), (".env", "A=1")], ids=["key", "name"])
def test_download_with_a_secret_is_refused(project: Path, form: str, name: str, content: str) -> None:
    (project / "kit").mkdir()
    (project / "kit/README").write_text("text")
    shutil.make_archive(str(project / "public/kit"), form, project / "kit")
    assert pack(project) == []
    (project / "kit" / name).write_text(content)
    shutil.make_archive(str(project / "public/kit"), form, project / "kit")
    assert "kit." in refusal(project)


@pytest.mark.parametrize(
    ("name", "content"),
    [("down.html", f"{'<p>' * 6000}{KEY}"), ("prod.env", "A=1"), ("notes", "DB_PASSWORD=hunter22")],
    ids=["key", "name", "password"],
)
def test_maintenance_page_with_a_secret_is_refused(
    project: Path, run_cli: RunCli, monkeypatch: pytest.MonkeyPatch, name: str, content: str
) -> None:
    (project / name).write_text(content)
    assert f"maintenance: {name} would" in refusal(project, PAGE + name)
    (project / "hosts.yml").write_text("cluster: prod\nhosts: {m1: {ssh: 127.0.0.1, roles: [manager, worker]}}\n")
    monkeypatch.chdir(project)
    code, _, err = run_cli("service.maintenance", "web", "on", "--page", name)
    assert (code, "--page" in err, "publish" in err, KEY in err) == (1, True, True, False), err


def test_maintenance_page_that_links_to_a_secret_is_refused(project: Path) -> None:
    (project / ".htpasswd").write_text("ann:hash")
    (project / "down.html").symlink_to(".htpasswd")
    assert "down.html would" in refusal(project, PAGE + "down.html")


def test_maintenance_page_may_have_a_public_key(project: Path) -> None:
    (project / "down.html").write_text("\n".join(PUBLIC_KEYS.values()))
    assert pack(project, PAGE + "down.html") == []
