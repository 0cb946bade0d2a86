"""Tests for scripts/clean, run on a temporary root after real deploys."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.common.scripts import load_shell_script
from fabfile.deploy.plan.diff import diff_host
from fabfile.operations.hosts.clean import fallback_manifest, parse_footprint
from fabfile.session.facts.manifest import Account, Directory, Manifest, Unit
from fabfile.session.facts.paths import MESH_UNIT, NETWORK_UNIT, SYSTEMD_DIRECTORY
from tests.support.hosts.fake_programs import script_with_fakes
from tests.support.hosts.script_host import (
    GROUP,
    SHELLS,
    USER,
    ScriptResult,
    apply,
    call,
    copy_root,
    file,
    make_root,
    manifest_paths,
    probe,
    state_dir,
    tree,
    unpack,
)
from tests.support.samples.cluster import desired_manifest

ID = "0123456789abcdef"
IDENTITY = f'{{"cluster": "lab", "id": "{ID}", "host": "w1"}}\n'.encode()
UNIT = "[Unit]\nDescription={} of Nexus Ops {}\n"
PROGRAM, CONFIG, CADDY = "/usr/local/bin/consul", "/etc/consul.d/consul.hcl", "/etc/systemd/system/caddy.service"
VOLUMES = "var/lib/nexus-volumes"


def generation(number: int) -> Manifest:
    """Return a manifest whose file contents depend on `number`."""
    return Manifest(
        accounts=(Account("consul", "/var/lib/consul"), Account("caddy", "/var/lib/caddy")),
        directories=(
            Directory("/etc/nexus", "0755", USER, GROUP),
            Directory("/etc/consul.d", "0750", USER, GROUP),
            Directory("/etc/caddy", "0755", USER, GROUP),
            Directory("/usr/local/lib/nexus", "0755", USER, GROUP),
        ),
        files=(
            file(PROGRAM, b"#!/bin/sh\nexit 0\n#%d" % number, "0755"),
            file(CONFIG, b"v = %d\n" % number, "0640"),
            file("/etc/nexus/host.json", IDENTITY),
            file("/etc/needrestart/conf.d/nexus.conf", b"1;"),
            file("/usr/local/lib/nexus/agents.pyz", b"z%d" % number),
            *(
                file(f"/etc/systemd/system/{name}.service", UNIT.format(name, number).encode())
                for name in ("consul", "caddy", "nexus-worker")
            ),
        ),
        units=(Unit("consul.service"), Unit("caddy.service"), Unit("nexus-worker.service")),
    )


def without_caddy(desired: Manifest) -> Manifest:
    """Return the manifest of a host that is not a load balancer."""
    return Manifest(
        tuple(a for a in desired.accounts if a.name != "caddy"),
        tuple(d for d in desired.directories if "caddy" not in d.path),
        tuple(f for f in desired.files if "caddy" not in f.path),
        tuple(u for u in desired.units if "caddy" not in u.name),
    )


@pytest.fixture(scope="module", params=SHELLS)
def shell(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return undeployed_host(tmp_path / "root")


@pytest.fixture(scope="module")
def deployed_template(shell: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("template")
    root = undeployed_host(directory / "root")
    deploy(shell, root, generation(1), directory / "in")
    (root / "proc/self/mountinfo").unlink()  # it contains the path of the root, so each copy retains its own
    return root


@pytest.fixture
def deployed(root: Path, deployed_template: Path) -> None:
    """Put `root` into the state after a deploy of generation 1."""
    copy_root(deployed_template, root)


def undeployed_host(path: Path) -> Path:
    """Create a host that has its own files at some of the paths that a deploy manages."""
    root = make_root(path)
    for directory in (
        "proc/self",
        "usr/local/bin",
        "usr/local/lib",
        "etc/systemd/system",
        "etc/caddy",
        "opt",
        "usr/bin",
        "var/log",
    ):
        (root / directory).mkdir(parents=True)
    (root / "proc/self/mountinfo").write_text(f"22 1 8:1 / {root} rw - ext4 /dev/sda rw\n")
    (root / "etc/caddy").chmod(0o711)
    (root / "etc/caddy/Caddyfile").write_text("mine\n")
    (root / CADDY.lstrip("/")).write_text("[Service]\nExecStart=/opt/caddy\n")
    (root / CADDY.lstrip("/")).chmod(0o664)
    (root / "opt/consul").write_text("an older one\n")
    (root / PROGRAM.lstrip("/")).symlink_to("/opt/consul")
    return root


def deploy(shell: str, root: Path, desired: Manifest, directory: Path) -> None:
    plan = diff_host("h1", desired, probe(shell, root, *manifest_paths(desired)))
    result = apply(shell, unpack(plan, directory), root)
    assert result.code == 0, result


def run(shell: str, root: Path, verb: str, *args: str, cluster_id: str = ID) -> ScriptResult:
    return call(shell, "-c", load_shell_script("clean"), "clean", root, verb, cluster_id, fallback_manifest(), *args)


def add_runtime_files(root: Path) -> None:
    """Create the files that agents and services leave on a host."""
    for directory in (
        "var/lib/consul/raft",
        "var/lib/nexus-worker",
        "var/lib/nexus-svc-web",
        "run/nexus-worker",
        "var/log/caddy",
        "run/systemd/system",
        "var/lib/caddy",
    ):
        (root / directory).mkdir(parents=True, exist_ok=True)
    (root / "run/systemd/system/nexus-svc-web.service").write_text("[Service]\n")
    (root / "var/lib/nexus-svc-web/file").write_text("x" * 10_000)
    (root / f"{PROGRAM.lstrip('/')}.nexus-new-0123").write_text("left by a power failure")


RUN_DIRECTORIES = ("run", "run/systemd", "run/systemd/system")  # present on a real host, but not in a new temporary root


def test_clean_restores_state_before_first_deploy(shell: str, root: Path, tmp_path: Path) -> None:
    """Original files are restored with their modes and times, and symlinks as symlinks, even after several deploys."""
    before = tree(root)
    for number in (1, 2, 3):
        deploy(shell, root, generation(number), tmp_path / f"in{number}")
        (root / CONFIG.lstrip("/")).write_text("edited by hand\n")
        add_runtime_files(root)
    result = run(shell, root, "clean", "keep")
    assert (result.code, result.err, result.lines[-1]) == (0, "", "done")
    assert result.lines_with_prefix("left") == []
    assert {f"restore {PROGRAM}", f"restore {CADDY}"} <= set(result.lines_with_prefix("step"))
    assert tree(root, RUN_DIRECTORIES) == before


def test_clean_changes_nothing_on_undeployed_or_cleaned_host(shell: str, root: Path, tmp_path: Path) -> None:
    before = tree(root)
    assert run(shell, root, "inspect").lines == ()
    assert run(shell, root, "clean", "delete") == ScriptResult(0, ("done",), "")
    assert tree(root) == before
    deploy(shell, root, generation(1), tmp_path / "in")
    assert run(shell, root, "inspect").lines[0] == "present"
    assert run(shell, root, "clean", "keep").code == 0
    assert run(shell, root, "inspect").lines == ()
    assert run(shell, root, "clean", "keep") == ScriptResult(0, ("done",), "")
    assert tree(root) == before


@pytest.mark.usefixtures("deployed")
def test_clean_refuses_host_of_another_cluster(shell: str, root: Path) -> None:
    before = tree(root, ["var/lib/nexus/.apply.lock"])
    for verb in (("inspect",), ("clean", "delete")):
        result = run(shell, root, *verb, cluster_id="another")
        assert (result.code, result.failed) == (3, f"it belongs to another cluster (id {ID}); nothing was changed")
    assert tree(root, ["var/lib/nexus/.apply.lock"]) == before


@pytest.mark.slow_variants
@pytest.mark.parametrize("verb", ["keep", "delete"])
@pytest.mark.usefixtures("deployed")
def test_volumes_are_deleted_only_on_request(shell: str, verb: str, root: Path) -> None:
    """Mount points always remain. An incomplete upload is deleted, and a complete one that was not renamed is a volume."""
    for name in ("db", "disk", ".ready-moved", ".incoming-x-1"):
        (root / VOLUMES / name).mkdir(parents=True)
        (root / VOLUMES / name / "file").write_text("x" * 10_000)
    with (root / "proc/self/mountinfo").open("a") as mounts:
        mounts.write(f"40 22 8:2 / {root}/{VOLUMES}/disk rw - ext4 /dev/sdb rw\n")
    volumes = parse_footprint(run(shell, root, "inspect").lines).volumes
    assert [path for path, size in volumes if 10_000 <= size < 20_000] == [f"/{VOLUMES}/db", f"/{VOLUMES}/disk"]
    result = run(shell, root, "clean", verb)
    assert result.code == 0
    remaining = sorted(path.name for path in (root / VOLUMES).iterdir())
    if verb == "keep":
        assert remaining == ["db", "disk", "moved"]
        assert result.lines_with_prefix("left") == [f"the volume /{VOLUMES}/{name}" for name in remaining]
    else:
        assert remaining == ["disk"]
        assert result.lines_with_prefix("left") == [f"/{VOLUMES}/disk: it is or contains a mount point"]
    assert (root / VOLUMES / "disk/file").is_file()


@pytest.mark.usefixtures("deployed")
def test_backups_are_reported_and_never_deleted(shell: str, root: Path) -> None:
    directories = ["/srv/backups", "/var/lib/nexus-backups"]
    for directory in directories:
        Path(f"{root}{directory}/consul").mkdir(parents=True)
    (state_dir(root) / "backup-directories").write_text("/srv/backups\n/srv/deleted\n")
    assert [path for path, _ in parse_footprint(run(shell, root, "inspect").lines).backups] == directories
    left = run(shell, root, "clean", "delete").lines_with_prefix("left")
    assert [line.partition(":")[0] for line in left] == [f"the backups in {directory}" for directory in directories]
    assert all(Path(f"{root}{directory}/consul").is_dir() for directory in directories)


@pytest.mark.usefixtures("deployed")
def test_unmanaged_files_in_managed_directory_remain(shell: str, root: Path) -> None:
    (root / "etc/consul.d/mine.hcl").write_text("mine\n")
    result = run(shell, root, "clean", "keep")
    assert result.lines_with_prefix("left") == ["/etc/consul.d: it contains unmanaged files"]
    assert [path.name for path in (root / "etc/consul.d").iterdir()] == ["mine.hcl"]


def test_epoch_of_a_recovered_manager_is_not_reported_as_left(shell: str, root: Path, tmp_path: Path) -> None:
    home = "/var/lib/nexus-orchestrator"
    (root / home[1:]).mkdir(parents=True)
    (root / home[1:] / "epoch").write_text("7\n")
    first = generation(1)
    accounts = (*first.accounts, Account("nexus-orchestrator", home))
    deploy(shell, root, Manifest(accounts, first.directories, first.files, first.units), tmp_path / "in")
    assert not [line for line in run(shell, root, "clean", "keep").lines_with_prefix("left") if home in line]
    assert not (root / home[1:]).exists()


def test_clean_without_origin_records_restores_backups(shell: str, root: Path, tmp_path: Path) -> None:
    """If the records of the original state are lost, the script reports what it cannot determine."""
    (root / PROGRAM.lstrip("/")).unlink()
    deploy(shell, root, generation(1), tmp_path / "in1")
    shutil.rmtree(state_dir(root) / "origin")
    deploy(shell, root, generation(2), tmp_path / "in2")
    result = run(shell, root, "clean", "keep")
    assert (root / CADDY.lstrip("/")).read_text() == "[Service]\nExecStart=/opt/caddy\n"
    assert result.lines_with_prefix("left") == [
        f"{CADDY}: restored without its permissions; only root can read it",
        "/etc/caddy: it contains unmanaged files",
        "the account consul: it may have existed before the first deploy",
    ]
    assert not (root / PROGRAM.lstrip("/")).exists()


@pytest.mark.usefixtures("deployed")
def test_clean_without_state_directory_uses_fallback_manifest(shell: str, root: Path) -> None:
    shutil.rmtree(state_dir(root))
    assert run(shell, root, "clean", "keep").code == 0
    assert not [path for path in (PROGRAM, CONFIG, "/etc/nexus", "/usr/local/lib/nexus") if (root / path[1:]).exists()]


def test_unmanaged_caddy_on_former_load_balancer_remains(shell: str, root: Path, tmp_path: Path) -> None:
    """The previous generation is still stored, and lists the same paths."""
    deploy(shell, root, generation(1), tmp_path / "in1")
    deploy(shell, root, without_caddy(generation(2)), tmp_path / "in2")
    (root / CADDY[1:]).write_text("[Service]\nExecStart=/opt/newer\n")
    (root / "var/lib/caddy/certificates").mkdir(parents=True)
    with (root / "etc/passwd").open("a") as accounts:
        accounts.write("caddy:x:997:997::/var/lib/caddy:/usr/sbin/nologin\n")
    log = install_fakes(root)
    result = run(shell, root, "clean", "keep")
    assert (result.code, result.lines[-1]) == (0, "done")
    assert (root / CADDY[1:]).read_text() == "[Service]\nExecStart=/opt/newer\n"
    assert (root / "var/lib/caddy/certificates").is_dir()
    assert "userdel caddy" not in log.read_text()
    assert [line.partition(":")[0] for line in result.lines_with_prefix("left")] == [
        CADDY,
        "/var/lib/caddy",
        "/etc/caddy with mode 755",
        "the account caddy (home directory /var/lib/caddy)",
        f"/var/lib/nexus-displaced/origin{CADDY}",
    ]
    assert (root / f"var/lib/nexus-displaced/origin{CADDY}").read_text() == "[Service]\nExecStart=/opt/caddy\n"


def test_files_replaced_by_former_role_are_restored(shell: str, root: Path, tmp_path: Path) -> None:
    """The directory's mode is only reported, because the operator may rely on the current one."""
    before = tree(root)
    deploy(shell, root, generation(1), tmp_path / "in1")
    deploy(shell, root, without_caddy(generation(2)), tmp_path / "in2")
    assert CADDY in parse_footprint(run(shell, root, "inspect").lines).restored_files
    result = run(shell, root, "clean", "keep")
    assert result.lines_with_prefix("left") == ["/etc/caddy with mode 755: it was 711 before the first deploy"]
    (root / "etc/caddy").chmod(0o711)
    assert tree(root, RUN_DIRECTORIES) == before


def test_clean_ignores_manifest_of_unapplied_payload(shell: str, root: Path) -> None:
    """Power failed before the first deploy recorded anything, so even /etc/nexus belongs to another program."""
    (root / "var/lib/consul").mkdir()
    (root / "etc/nexus").mkdir()
    (root / "etc/nexus/nexus.properties").write_text("mine\n")
    before = tree(root)
    payload = state_dir(root) / "in.x1"
    payload.mkdir(parents=True)
    (payload / "manifest").write_text(generation(1).serialize())
    result = run(shell, root, "clean", "delete")
    assert (result.code, result.lines_with_prefix("left")) == (0, [])
    assert tree(root) == before


@pytest.mark.slow_variants
@pytest.mark.parametrize("roles", ["worker", "loadbalancer"])
@pytest.mark.usefixtures("deployed")
def test_without_state_directory_caddy_is_removed_only_from_balancer(shell: str, roles: str, root: Path) -> None:
    """The roles in host.json decide whether Caddy is managed."""
    shutil.rmtree(state_dir(root))
    (root / "var/lib/caddy").mkdir(exist_ok=True)
    (root / "etc/nexus/host.json").write_text(f'{{"id": "{ID}", "host": "w1", "roles": ["{roles}"], "secrets": 2}}\n')
    assert run(shell, root, "clean", "keep").code == 0
    remaining = [path for path in ("etc/caddy/Caddyfile", "var/lib/caddy", CADDY[1:]) if (root / path).exists()]
    assert len(remaining) == (3 if roles == "worker" else 0)
    assert not (root / "etc/nexus").exists()


def test_only_backup_of_replaced_file_is_preserved(shell: str, root: Path, tmp_path: Path) -> None:
    """A role was added, and then the records were lost. Backups of edited managed files are discarded."""
    deploy(shell, root, without_caddy(generation(1)), tmp_path / "in1")
    (root / CONFIG[1:]).write_text("edited\n")
    deploy(shell, root, generation(2), tmp_path / "in2")
    shutil.rmtree(state_dir(root) / "origin")
    deploy(shell, root, generation(3), tmp_path / "in3")
    result = run(shell, root, "clean", "keep")
    copies = [path for path in (root / "var/lib/nexus-displaced").rglob("*") if path.is_file()]
    assert [path.read_text() for path in copies] == ["[Service]\nExecStart=/opt/caddy\n"]
    assert f"/{copies[0].relative_to(root)}: backup of a file that a deploy replaced" in result.lines_with_prefix("left")
    assert not state_dir(root).exists()


def test_directory_owner_without_name_does_not_stop_clean(shell: str, root: Path, tmp_path: Path) -> None:
    """Owners are recorded by number. An existing record that contains UNKNOWN is only reported."""
    os.chown(root / "etc/caddy", 54321, 54321) if os.getuid() == 0 else None
    before = (root / "etc/caddy").stat()
    deploy(shell, root, generation(1), tmp_path / "in1")
    records = state_dir(root) / "origin/list"
    row = f"dir\t/etc/caddy\tfound\t711\t{before.st_uid}\t{before.st_gid}\n"
    assert row in records.read_text()
    records.write_text(records.read_text().replace(row, "dir\t/etc/caddy\tfound\t711\tUNKNOWN\tUNKNOWN\n"))
    result = run(shell, root, "clean", "keep")
    assert (result.code, result.lines[-1]) == (0, "done")
    assert result.lines_with_prefix("left") == [
        "/etc/caddy: failed to restore its original owner UNKNOWN:UNKNOWN and mode 711"
    ]


# Directories under /var/lib that survive a clean: service data and backups of the operator's files.
RETAINED = {"/var/lib/nexus-volumes", "/var/lib/nexus-displaced"}


@pytest.mark.usefixtures("deployed")
def test_every_managed_directory_is_removed(shell: str, root: Path) -> None:
    """Covers every /var/lib/nexus-* directory that the source code mentions or a unit has as its StateDirectory."""
    pattern = re.compile(r"(?:/var/lib/|StateDirectory=)(nexus-[a-z]+)(?![a-z.]|-)")
    managed: set[str] = set()
    for source_dir in ("remote_agents", "templates", "fabfile"):
        sources = [path for path in (RESOURCES_DIR / source_dir).rglob("*") if path.suffix in (".py", ".sh", ".j2")]
        matches = {f"/var/lib/{name}" for path in sources for name in pattern.findall(path.read_text())}
        assert matches, f"no /var/lib/nexus-* directory found in {source_dir}"
        managed |= matches - RETAINED
    assert {"/var/lib/nexus-static", "/var/lib/nexus-worker"} <= managed
    for name in managed:
        (root / name[1:]).mkdir(exist_ok=True)
    assert run(shell, root, "clean", "keep").code == 0
    assert [name for name in sorted(managed) if (root / name[1:]).exists()] == []


def install_fakes(root: Path, **bodies: str) -> Path:
    """Install fake programs under `root`, where the script looks for them. Return the file that logs their calls."""
    log = root.parent / "log"
    for name in ("systemctl", "userdel", *bodies):
        path = root / "usr/bin" / name
        path.write_text(f'#!/bin/sh\necho "{name} $*" >>{log}\n{bodies.get(name, "")}\n')
        path.chmod(0o755)
    return log


@pytest.mark.usefixtures("deployed")
def test_preexisting_units_and_accounts_are_preserved(shell: str, root: Path) -> None:
    """A caddy.service that was running is restarted. Only accounts that a deploy created are removed."""
    records = state_dir(root) / "origin/list"
    assert "unit\tcaddy.service\tfound\t-\t-" in records.read_text()
    records.write_text(records.read_text().replace("caddy.service\tfound\t-\t-", "caddy.service\tfound\tenabled\tactive"))
    with (root / "etc/passwd").open("a") as accounts:
        accounts.write(
            "caddy:x:997:997::/var/lib/caddy:/usr/sbin/nologin\nnexus-svc-db:x:70000:70000::/:/usr/sbin/nologin\n"
        )
    add_runtime_files(root)
    log = install_fakes(root, systemctl='[ "$1" != is-active ]')
    result = run(shell, root, "clean", "keep")
    assert (result.code, result.lines_with_prefix("left")) == (0, [])
    calls = log.read_text().splitlines()
    stops = [line for line in calls if " --now " in line or line.startswith("systemctl stop nexus-svc")]
    assert [line.rpartition(" ")[2] for line in stops] == [
        "nexus-worker.service",
        "nexus-svc-web.service",
        "consul.service",
        "caddy.service",
    ]
    assert [line for line in calls if line.startswith("userdel")] == ["userdel caddy", "userdel nexus-svc-db"]
    after = calls[calls.index("systemctl daemon-reload") :]
    assert after.index("systemctl enable --quiet caddy.service") < after.index("systemctl start caddy.service")


DOCKER = """case "$*" in
  "ps --all --format"*) printf 'nexus-svc-web\\nnexus-assets-web\\nmine\\n' ;;
  "volume ls --quiet") printf 'nexus-db\\nnexus-own\\nmine\\n' ;;
  "volume inspect"*nexus-db) echo /var/lib/nexus-volumes/db ;;
  "volume inspect"*) echo /srv/own ;;
  "image ls --format"*) printf 'nexus.invalid/app:1a2b\\nmine:1\\n' ;;
  "image ls --quiet"*) {others} ;;
  "image rm shared"*) exit 1 ;;
esac"""


@pytest.mark.usefixtures("deployed")
def test_only_managed_docker_objects_are_removed(shell: str, root: Path) -> None:
    images = root / "var/lib/nexus-worker/images"
    images.mkdir(parents=True)
    for name in ("shop+web:1", "registry.example+web:2@sha256:ab", "shared:3"):
        (images / name).touch()
    log = install_fakes(root, docker=DOCKER.format(others=":"))
    result = run(shell, root, "clean", "keep")
    assert result.lines_with_prefix("left") == ["the image shared:3: an unmanaged container uses it"]
    removed = [line for line in log.read_text().splitlines() if line.startswith("docker") and " rm " in line]
    assert removed == [
        "docker rm --force --volumes nexus-svc-web",
        "docker rm --force --volumes nexus-assets-web",
        "docker volume rm nexus-db",
        "docker image rm nexus.invalid/app:1a2b",
        "docker image rm registry.example/web@sha256:ab",
        "docker image rm shared:3",
        "docker image rm shop/web:1",
    ]


@pytest.mark.slow_variants
@pytest.mark.parametrize("others", [":", "echo 12ab"])
@pytest.mark.usefixtures("deployed")
def test_installed_docker_is_purged_unless_it_has_unmanaged_objects(shell: str, others: str, root: Path) -> None:
    (state_dir(root) / "engine").write_text("group docker\npackage runc\npackage docker.io\n")
    docker = DOCKER.format(others=others).replace("nexus-db\\nnexus-own\\nmine\\n", "")
    log = install_fakes(
        root, docker=docker, dpkg='[ "$1" = --purge ] || [ "$2" != runc ] || echo "Status: install ok installed"'
    )
    result = run(shell, root, "clean", "keep")
    purged = [line for line in log.read_text().splitlines() if "--purge" in line]
    if others == ":":
        assert purged == ["dpkg --purge docker.io runc"]
        assert (
            result.lines_with_prefix("left")[0]
            == "the package runc, which was installed with Docker: other packages depend on it"
        )
    else:
        assert purged == []
        assert "it has unmanaged containers, images, networks or volumes" in result.lines_with_prefix("left")[0]


CTR = """case "$*" in
  "namespaces list --quiet") printf 'moby\\nk8s.io\\n' ;;
  "--namespace k8s.io images list --quiet") {images} ;;
esac"""


@pytest.mark.usefixtures("deployed")
def test_preexisting_docker_keeps_apparmor_and_loses_buildx(shell: str, root: Path) -> None:
    (state_dir(root) / "engine").write_text("package apparmor\npackage docker-buildx\n")
    log = install_fakes(root, docker=DOCKER.format(others=":"), dpkg="")
    left = run(shell, root, "clean", "keep").lines_with_prefix("left")
    assert "the package apparmor: the existing Docker installation needs it" in left
    assert not any("client" in line for line in left)
    assert [line for line in log.read_text().splitlines() if "--purge" in line] == ["dpkg --purge docker-buildx"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("origin", ["installed, unused", "installed, in use", "preexisting"])
@pytest.mark.usefixtures("deployed")
def test_containerd_remains_if_preexisting_or_in_use(shell: str, origin: str, root: Path) -> None:
    """Its data and configuration remain too: kubeadm, for example, uses containerd without Docker."""
    (root / "var/lib/containerd").mkdir()
    (root / "var/lib/docker").mkdir()
    (root / "etc/docker").mkdir()
    records = "package docker.io\ndirectory /var/lib/docker\n"
    if origin != "preexisting":
        records += "package containerd\ndirectory /var/lib/containerd\ndirectory /etc/docker\n"
    (state_dir(root) / "engine").write_text(records)
    docker = DOCKER.format(others=":").replace("nexus-db\\nnexus-own\\nmine\\n", "")
    docker = docker.replace('case "$*" in', 'case "$*" in\n  "ps --all --quiet") ;;')
    images = ":" if origin == "installed, unused" else "echo registry.k8s.io/pause:3.9"
    log = install_fakes(root, docker=docker, dpkg="", ctr=CTR.format(images=images))
    result = run(shell, root, "clean", "keep")
    remaining = [path for path in ("var/lib/containerd", "var/lib/docker", "etc/docker") if (root / path).exists()]
    stopped = any("stop" in line and "containerd" in line for line in log.read_text().splitlines())
    if origin == "preexisting":
        assert (remaining, stopped) == (["var/lib/containerd", "etc/docker"], False)
    elif origin == "installed, in use":
        assert (len(remaining), stopped) == (3, False)
        assert "its containerd has containers or images from outside Docker (k8s.io)" in result.lines_with_prefix("left")[0]
    else:
        assert (remaining, stopped) == ([], True)


@pytest.mark.usefixtures("deployed")
def test_preexisting_docker_data_prevents_purge(shell: str, root: Path) -> None:
    """An earlier Docker package was removed without its data, which Debian's purge would delete."""
    (root / "var/lib/docker/volumes").mkdir(parents=True)
    (state_dir(root) / "engine").write_text("package docker.io\n")
    log = install_fakes(root, docker=DOCKER.format(others=":").replace("nexus-db\\nnexus-own\\nmine\\n", ""), dpkg="")
    assert "/var/lib/docker may predate the cluster" in run(shell, root, "clean", "keep").lines_with_prefix("left")[0]
    assert (root / "var/lib/docker/volumes").is_dir()
    assert "dpkg" not in log.read_text()


@pytest.mark.usefixtures("deployed")
def test_network_is_removed_after_consul_has_stopped(shell: str, root: Path) -> None:
    """The range of the route is read from the real unit file. Packages that the host already had remain."""
    for unit in desired_manifest("w1").files:
        if unit.path in (SYSTEMD_DIRECTORY + NETWORK_UNIT, SYSTEMD_DIRECTORY + MESH_UNIT):
            (root / unit.path.lstrip("/")).write_bytes(unit.content or b"")
    (root / "var/lib/nexus-mesh").mkdir()
    log = install_fakes(root, ip="", wg="", dpkg="")
    assert run(shell, root, "clean", "keep").code == 0
    calls = [
        call for call in log.read_text().splitlines() if re.search(r"^(ip|dpkg) |--now (consul|nexus-(mesh|net))", call)
    ]
    assert calls == [
        "systemctl disable --no-reload --quiet --now consul.service",
        "systemctl disable --no-reload --quiet --now nexus-mesh.service",
        "systemctl disable --no-reload --quiet --now nexus-network.service",
        "ip link delete dev nexus-wg",
        "ip link delete dev nexus0",
        "ip route delete unreachable 10.77.0.0/16 metric 1000",
    ]
    assert not (root / "var/lib/nexus-mesh").exists()


@pytest.mark.usefixtures("deployed")
def test_host_from_before_the_mesh_has_no_network_to_remove(shell: str, root: Path) -> None:
    log = install_fakes(root, ip="exit 1")
    result = run(shell, root, "clean", "keep")
    assert (result.code, result.err) == (0, "")
    assert not any("interface" in line for line in result.lines)
    assert "ip route" not in log.read_text()


@pytest.mark.parametrize("interfaces", ["", "wg0"])
@pytest.mark.usefixtures("deployed")
def test_installed_wireguard_is_purged_unless_another_interface_uses_it(shell: str, interfaces: str, root: Path) -> None:
    (state_dir(root) / "packages").write_text("wireguard-tools\nwireguard-go\nwireguard-tools\n")
    log = install_fakes(root, wg=f"echo {interfaces}", dpkg="")
    left = run(shell, root, "clean", "keep").lines_with_prefix("left")
    purged = [line for line in log.read_text().splitlines() if "--purge" in line]
    if interfaces:
        assert purged == []
        assert "another WireGuard interface" in left[0]
    else:
        assert (purged, left) == (["dpkg --purge wireguard-go wireguard-tools"], [])


@pytest.mark.usefixtures("deployed")
def test_firewall_is_removed_before_nftables_is_purged(shell: str, root: Path) -> None:
    (state_dir(root) / "packages").write_text("nftables\n")
    log = install_fakes(root, nft="", wg="", dpkg="")
    run(shell, root, "clean", "keep")
    calls = log.read_text().splitlines()
    assert calls.index("nft delete table inet nexus") < calls.index("dpkg --purge nftables")


@pytest.mark.usefixtures("deployed")
def test_managed_ufw_rules_are_removed(shell: str, root: Path) -> None:
    """A preexisting rule whose comment was overwritten gets its original comment back."""
    (state_dir(root) / "origin/ufw").write_text("Added user rules:\nufw allow 22/tcp\nufw allow 80/tcp comment 'my web'\n")
    managed = ("80/tcp", "from 10.0.0.1 to any port 8301 proto udp")
    rules = "\n".join(["ufw allow 22/tcp", *(f"ufw allow {rule} comment 'nexus'" for rule in managed)])
    log = install_fakes(root, ufw=f'[ "$1" != show ] || echo "{rules}"')
    assert run(shell, root, "clean", "keep").code == 0
    assert [line for line in log.read_text().splitlines() if line.startswith("ufw")][1:] == [
        "ufw --force delete allow 80/tcp",
        "ufw allow 80/tcp comment my web",
        "ufw --force delete allow from 10.0.0.1 to any port 8301 proto udp",
    ]


@pytest.mark.usefixtures("deployed")
def test_clean_stops_if_fault_cannot_be_reverted(shell: str, root: Path) -> None:
    """The fault's directory holds the only information on how to revert it."""
    (state_dir(root) / "faults/a1").mkdir(parents=True)
    (state_dir(root) / "faults/a1/fault.sh").write_text("")
    before = tree(root, ["var/lib/nexus/.apply.lock"])
    install_fakes(root, sh="echo failed the clock cannot be set; exit 3")
    result = run(shell, root, "clean", "keep")
    assert result.failed == "failed to undo a leftover fault, so nothing was changed: the clock cannot be set"
    assert {k: v for k, v in tree(root, ["var/lib/nexus/.apply.lock"]).items() if not k.startswith("usr/bin/")} == before


@pytest.mark.usefixtures("deployed")
def test_bad_release_fault_is_skipped_when_destroying_cluster(shell: str, root: Path) -> None:
    """Its revert needs Consul, which is gone with the other managers. If they remain, the revert is required."""
    fault = state_dir(root) / "faults/a1"
    fault.mkdir(parents=True)
    (fault / "fault.sh").write_text("")
    (fault / "record").write_text("fault bad-release\narguments web\nend\n")
    log = install_fakes(root, sh="echo failed Consul is unreachable on this host; exit 3")
    assert run(shell, root, "undo").failed.endswith("nothing was changed: Consul is unreachable on this host")
    assert run(shell, root, "clean", "keep").failed.endswith("nothing was changed: Consul is unreachable on this host")
    assert run(shell, root, "clean", "keep", "destroy").lines[-1] == "done"
    assert "systemctl stop nexus-fault-a1.timer nexus-fault-a1.service" in log.read_text()


# Counts modifying commands and kills the process group at the selected one.
SHIM = """#!/bin/sh
read -r n <"$NEXUS_CRASH" || :
echo $((n + 1)) >"$NEXUS_CRASH"
[ "$((n + 1))" != "$NEXUS_CRASH_AT" ] || kill -9 0
exec REAL "$@"
"""
CRASHING = ("mv", "ln", "cp", "rm", "rmdir", "find", "chmod", "chown")
COMMANDS = 60  # upper bound on the number of modifying commands in one run


def install_crash_shims(directory: Path) -> Path:
    """Create `directory` with a shim for each command in CRASHING."""
    directory.mkdir()
    for name in CRASHING:
        (directory / name).write_text(SHIM.replace("REAL", shutil.which(name) or name))
        (directory / name).chmod(0o755)
    return directory


def crash(shell: str, root: Path, shims: Path, nth: int) -> bool:
    """Run a clean that is killed before command number `nth`. Return false if it finished first."""
    count = root.with_name(f"count-{nth}")
    count.write_text("0\n")
    argv: Iterable[object] = ("-c", script_with_fakes("clean", shims), "clean", root, "clean", ID, "", "keep")
    result = subprocess.run(
        [shell, *map(str, argv)],
        env={**os.environ, "NEXUS_CRASH": str(count), "NEXUS_CRASH_AT": str(nth)},
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert result.returncode in (0, -signal.SIGKILL), result.stderr
    return result.returncode != 0


def test_interrupted_clean_after_interrupted_first_deploy_resumes(shell: str, root: Path, tmp_path: Path) -> None:
    """Only the journal lists the installed files, so the interrupted clean must not have removed it."""
    before = tree(root)
    deploy(shell, root, generation(1), tmp_path / "in")
    (state_dir(root) / "current").rename(state_dir(root) / "pending")
    shims = install_crash_shims(tmp_path / "bin")
    assert crash(shell, root, shims, 8)
    assert run(shell, root, "clean", "keep").code == 0
    assert tree(root) == before


@pytest.mark.slow
def test_clean_killed_at_any_command_is_completed_by_next_run(shell: str, root: Path, tmp_path: Path) -> None:
    """The second run must never mistake a restored original file for a managed one."""
    before = tree(root)
    for number in (1, 2):
        deploy(shell, root, generation(number), tmp_path / f"in{number}")
    add_runtime_files(root)
    shims = install_crash_shims(tmp_path / "bin")

    def trial(nth: int) -> bool:
        copy = tmp_path / f"copy-{nth}"
        shutil.copytree(root, copy, symlinks=True)
        (copy / "proc/self/mountinfo").write_text("")
        killed = crash(shell, copy, shims, nth)
        result = run(shell, copy, "clean", "keep")
        assert (result.code, result.lines_with_prefix("left")) == (0, []), (nth, result)
        left = tree(copy, RUN_DIRECTORIES)
        assert {**left, "proc/self/mountinfo": None} == {**before, "proc/self/mountinfo": None}, nth
        return killed

    with ThreadPoolExecutor(2) as pool:
        killed = list(pool.map(trial, range(1, COMMANDS, 3 if shell == "dash" else 7)))
    assert killed.count(True) >= 5
    assert not killed[-1], "the trials do not reach the end"


def test_clean_removes_a_network_only_generation(shell: str, root: Path, tmp_path: Path) -> None:
    """A failed link test leaves this generation, which has no identity file."""
    before, units = tree(root), ("nexus-network.service", "nexus-mesh.service")
    network_only = Manifest(
        directories=tuple(Directory(path, "0755", USER, GROUP) for path in ("/etc/nexus", "/usr/local/lib/nexus")),
        files=(
            file("/usr/local/lib/nexus/network.sh", b"#!/bin/sh\n", "0755"),
            file("/etc/nexus/secret-mesh-key", b"key\n", "0600"),
            *(file(f"/etc/systemd/system/{name}", UNIT.format(name, 1).encode()) for name in units),
        ),
        units=tuple(Unit(name) for name in units),
    )
    deploy(shell, root, network_only, tmp_path / "in")
    assert parse_footprint(run(shell, root, "inspect").lines).is_present
    assert run(shell, root, "clean", "keep").code == 0
    assert tree(root) == before
