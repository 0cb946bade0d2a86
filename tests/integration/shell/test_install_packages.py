"""Tests for scripts/host/install-packages.sh, with a fake apt-get."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.hosts.fake_programs import script_file
from tests.support.hosts.script_host import SHELLS

pytestmark = pytest.mark.parametrize("shell", SHELLS)
LOCKED = "E: Could not get lock /var/lib/apt/lists/lock. It is held by process 7 (apt-get)"
APT = """if [ "$1" = --simulate ]; then
  echo "Inst libc6 [2.36] (2.37 Debian:12 [amd64])"; echo "Inst runc (1.1 Debian:12 [amd64])"
  shift 3; for package; do echo "Inst $package (20 Debian:12 [amd64])"; echo "Conf $package (20 Debian:12 [amd64])"; done
  exit
fi
echo "$*" >>{log}
case $1 in
  update) [ "$(grep -c update {log})" -ge {tries} ] || {{ echo '{message}' >&2; exit 100; }} ;;
  install)
    [ {code} = 0 ] || {{ echo 'E: Unable to locate package docker.io' >&2; exit {code}; }}
    for package; do [ ! -e {directory}/package/$package ] || cp {directory}/package/$package {client}; done
    case $* in *apparmor*) [ ! -e {directory}/parser ] || cp {directory}/parser {directory}/root/sbin/apparmor_parser ;; esac
    case $* in *buildx*) : >{client}-buildx ;; esac
    ;;
  download) : >docker.io_20.deb; exit {code} ;;
esac"""
CLIENT_SCRIPT = """#!/bin/sh
case $1 in
  version) echo "no engine" >&2; echo version >>{log}; [ "$(grep -c version {log})" -ge {tries} ] && echo 20 ;;
  build) [ -e "$0-buildx" ] ;;
esac"""
HAS_ALL = "echo Package: $2"  # apt-cache


def client(directory: Path) -> Path:
    return directory / "root/usr/bin/docker"


def prepare(directory: Path, client_in: str = "docker.io", tries: int = 1) -> None:
    """Create a host and a package `client_in` with a client that reaches the daemon on attempt number `tries`."""
    client(directory).parent.mkdir(parents=True)
    (directory / "package").mkdir()
    (directory / "root/run").mkdir()
    program = directory / "package" / client_in
    program.write_text(CLIENT_SCRIPT.format(log=directory / "log", tries=tries))
    program.chmod(0o755)


def install(
    shell: str, directory: Path, command: str = "install docker", **programs: str
) -> subprocess.CompletedProcess[str]:
    if not (directory / "root").exists():
        prepare(directory)
    shutil.rmtree(directory / "bin", ignore_errors=True)
    (directory / "bin").mkdir()
    defaults = {
        "sleep": f"echo sleep $1 >>{directory}/log",
        "apt-cache": "exit 100",
        "systemctl": f"echo $* >>{directory}/log",
    }
    for name, body in {**defaults, **programs}.items():
        path = directory / "bin" / name.replace("_", "-")
        path.write_text(f"#!/bin/sh\n{body}\n")
        path.chmod(0o755)
    for name in ("grep", "cp", "mv", "rm", "sed", "mktemp", "tar", "chmod", "find", "touch", "mkdir", "flock"):
        (directory / "bin" / name).symlink_to(str(shutil.which(name)))
    path = script_file("install-packages", directory, directory / "bin", alone=True)
    return subprocess.run(
        [shell, str(path), str(directory / "root"), *command.split()],
        text=True,
        capture_output=True,
        check=False,
        timeout=60,
    )


def apt(directory: Path, tries: int = 0, message: str = LOCKED, code: int = 0) -> str:
    return APT.format(
        log=directory / "log", directory=directory, client=client(directory), tries=tries, message=message, code=code
    )


def logged_calls(directory: Path) -> list[str]:
    return (directory / "log").read_text().splitlines()


def test_existing_docker_with_client_is_left_unchanged(shell: str, tmp_path: Path) -> None:
    prepare(tmp_path)
    shutil.copy(tmp_path / "package/docker.io", client(tmp_path))
    result = install(shell, tmp_path, dockerd=":", apt_get=apt(tmp_path))
    assert (result.returncode, result.stdout) == (0, "")
    assert not (tmp_path / "log").exists()


def test_docker_is_installed_and_started(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, apt_get=apt(tmp_path))
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    assert [line.split()[0] for line in logged_calls(tmp_path)] == ["update", "install", "start", "version"]
    assert "DPkg::Lock::Timeout=300" in logged_calls(tmp_path)[1]
    assert logged_calls(tmp_path)[1].endswith(" docker.io")


def test_new_packages_and_directories_are_recorded_before_install(shell: str, tmp_path: Path) -> None:
    """Upgraded packages and existing directories are not recorded. A retry preserves the first attempt's records."""
    (tmp_path / "root/etc/docker").mkdir(parents=True)
    prepare(tmp_path)
    records = tmp_path / "root/var/lib/nexus/engine"
    assert install(shell, tmp_path, apt_get=apt(tmp_path, code=100)).returncode == 100
    new = ["directory /var/lib/containerd", "directory /var/lib/docker", "group docker", "package docker.io", "package runc"]
    assert sorted(records.read_text().splitlines()) == new
    (tmp_path / "root/etc/group").write_text("docker:x:109:\n")
    (tmp_path / "root/var/lib/docker").mkdir()
    assert install(shell, tmp_path, apt_get=apt(tmp_path)).returncode == 0
    assert sorted(set(records.read_text().splitlines())) == new


def test_separate_client_package_is_installed(shell: str, tmp_path: Path) -> None:
    """As on Debian 13, where docker.io only recommends it."""
    prepare(tmp_path, client_in="docker-cli")
    result = install(shell, tmp_path, apt_get=apt(tmp_path), apt_cache=HAS_ALL)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    assert logged_calls(tmp_path)[1].endswith(" docker.io docker-cli")


def test_install_fails_if_no_package_provides_client(shell: str, tmp_path: Path) -> None:
    prepare(tmp_path, client_in="docker-cli")
    result = install(shell, tmp_path, apt_get=apt(tmp_path))
    assert result.returncode == 1
    assert f"{client(tmp_path)} not found" in result.stderr


@pytest.mark.parametrize(("owner", "package"), [("docker.io", "docker-cli"), ("docker-ce", "docker-ce-cli")])
def test_missing_client_is_installed_from_matching_package(shell: str, tmp_path: Path, owner: str, package: str) -> None:
    """The daemon's own package is not touched."""
    prepare(tmp_path, client_in=package)
    query = f"echo {owner}: /usr/bin/dockerd"
    result = install(shell, tmp_path, dockerd=":", apt_get=apt(tmp_path), apt_cache=HAS_ALL, dpkg_query=query)
    assert (result.returncode, result.stdout) == (0, "")
    assert logged_calls(tmp_path)[1].endswith(f" --reinstall {package}")


def test_missing_client_is_extracted_from_daemon_package(shell: str, tmp_path: Path) -> None:
    """As on Debian 12. Reinstalling the package would restart the daemon and stop all containers."""
    prepare(tmp_path)
    tree = tmp_path / "unpacked/usr/bin"
    tree.mkdir(parents=True)
    shutil.copy(tmp_path / "package/docker.io", tree / "docker")
    result = install(
        shell,
        tmp_path,
        dockerd=":",
        apt_get=apt(tmp_path),
        dpkg_query="case $1 in -S) echo docker.io: /usr/sbin/dockerd ;; *) echo 20+b6 ;; esac",
        dpkg_deb=f"tar -c -C {tmp_path}/unpacked ./usr/bin/docker",
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    assert [line.split()[0] for line in logged_calls(tmp_path)] == ["update", "download", "start", "version"]
    assert logged_calls(tmp_path)[1].endswith("docker.io=20+b6")


def test_install_fails_for_unpackaged_daemon_without_client(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, dockerd=":", apt_get=apt(tmp_path), dpkg_query="exit 1")
    assert result.returncode == 1
    assert f"no client at {client(tmp_path)}: install or link the client there" in result.stderr
    assert not installed(tmp_path)


def test_install_waits_for_daemon_to_start(shell: str, tmp_path: Path) -> None:
    prepare(tmp_path, tries=3)
    result = install(shell, tmp_path, apt_get=apt(tmp_path))
    assert (result.returncode, result.stderr) == (0, "")
    assert logged_calls(tmp_path).count("sleep 1") == 2


def test_install_fails_if_daemon_is_unreachable(shell: str, tmp_path: Path) -> None:
    prepare(tmp_path, tries=10_000)
    result = install(shell, tmp_path, apt_get=apt(tmp_path))
    assert result.returncode == 1
    assert "cannot connect to the Docker daemon (systemctl status docker): no engine" in result.stderr


def test_install_waits_for_apt_lock_without_printing_errors(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, apt_get=apt(tmp_path, tries=4))
    assert (result.returncode, result.stderr) == (0, "")
    assert logged_calls(tmp_path).count("sleep 5") == 3


def test_wait_for_apt_lock_times_out(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, apt_get=apt(tmp_path, tries=10_000, code=100))
    assert result.returncode == 100
    assert "Could not get lock" in result.stderr
    assert logged_calls(tmp_path).count("sleep 5") == 59


def test_failing_apt_source_is_reported_but_not_fatal(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, apt_get=apt(tmp_path, tries=10_000, message="E: The repository has no Release file."))
    assert result.returncode == 0
    assert "no Release file" in result.stderr
    assert "sleep 5" not in logged_calls(tmp_path)


def test_install_fails_if_package_is_unavailable(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path, apt_get=apt(tmp_path, code=100))
    assert result.returncode == 100
    assert "Unable to locate package" in result.stderr


def test_host_without_apt_gets_manual_install_hint(shell: str, tmp_path: Path) -> None:
    result = install(shell, tmp_path)
    assert result.returncode == 1
    assert "this host is not Debian or Ubuntu: install docker" in result.stderr


def enable_apparmor(directory: Path, enabled: str = "Y") -> None:
    """Give the host an AppArmor kernel without the parser. The package apparmor provides one."""
    prepare(directory)
    for subdirectory in ("sys/kernel/security/apparmor", "sys/module/apparmor/parameters", "sbin"):
        (directory / "root" / subdirectory).mkdir(parents=True)
    (directory / "root/sys/module/apparmor/parameters/enabled").write_text(f"{enabled}\n")
    (directory / "parser").touch(mode=0o755)


def installed(directory: Path) -> list[str]:
    return [line.partition("--reinstall ")[2] for line in logged_calls(directory) if line.startswith("install ")]


@pytest.mark.parametrize(("enabled", "packages"), [("Y", ["apparmor docker.io"]), ("N", ["docker.io"])])
def test_parser_is_installed_too_if_apparmor_is_enabled(
    shell: str, tmp_path: Path, enabled: str, packages: list[str]
) -> None:
    enable_apparmor(tmp_path, enabled)
    assert install(shell, tmp_path, apt_get=apt(tmp_path)).returncode == 0
    assert installed(tmp_path) == packages


def test_existing_docker_gets_only_apparmor_parser(shell: str, tmp_path: Path) -> None:
    enable_apparmor(tmp_path)
    shutil.copy(tmp_path / "package/docker.io", client(tmp_path))
    assert install(shell, tmp_path, dockerd=":", apt_get=apt(tmp_path)).returncode == 0
    assert installed(tmp_path) == ["apparmor"]
    assert "package apparmor" in (tmp_path / "root/var/lib/nexus/engine").read_text().splitlines()


@pytest.mark.parametrize("has_apt", [True, False])
def test_install_fails_if_apparmor_parser_is_unavailable(shell: str, tmp_path: Path, has_apt: bool) -> None:
    enable_apparmor(tmp_path)
    (tmp_path / "parser").unlink()
    shutil.copy(tmp_path / "package/docker.io", client(tmp_path))
    result = install(shell, tmp_path, dockerd=":", **({"apt_get": apt(tmp_path)} if has_apt else {}))
    assert result.returncode == 1
    assert "apparmor_parser" in result.stderr


def test_other_installations_wait(shell: str, tmp_path: Path) -> None:
    other = f"flock -n -E 75 {client(tmp_path).parent} grep -q . /dev/null; echo flock $? >>{tmp_path}/log"
    assert install(shell, tmp_path, apt_get=apt(tmp_path), systemctl=other).returncode == 0
    assert "flock 75" in logged_calls(tmp_path)


def test_checks_and_installation_share_one_apt_run(shell: str, tmp_path: Path) -> None:
    """Docker and the network's packages are recorded separately, because `destroy` may have to keep either."""
    for command in ("check conntrack", "check docker", "install conntrack docker buildx"):
        assert install(shell, tmp_path, command, apt_get=apt(tmp_path), apt_cache=HAS_ALL).returncode == 0
    assert [line.split()[0] for line in logged_calls(tmp_path)] == ["update", "install", "start", "version"]
    assert installed(tmp_path) == ["conntrack docker.io docker-cli docker-buildx"]
    state = tmp_path / "root/var/lib/nexus"
    assert (state / "packages").read_text().split() == ["runc", "conntrack"]
    assert (state / "engine").read_text().split()[-5::2] == ["docker.io", "docker-cli", "docker-buildx"]
    assert not any((tmp_path / "root/run").iterdir())


@pytest.mark.parametrize("code", [0, 100])
def test_check_with_a_failing_source_tries_the_download(shell: str, tmp_path: Path, code: int) -> None:
    result = install(shell, tmp_path, "check docker", apt_get=apt(tmp_path, tries=9, message="W: no route", code=code))
    assert (result.returncode, (tmp_path / "root/var").exists()) == (code, False)


@pytest.mark.parametrize(
    ("owner", "packages"), [("docker.io", ["docker-buildx"]), ("docker-ce", ["docker-buildx-plugin"]), ("other", [])]
)
def test_buildx_is_added_once_from_the_engines_vendor(shell: str, tmp_path: Path, owner: str, packages: list[str]) -> None:
    prepare(tmp_path)
    shutil.copy(tmp_path / "package/docker.io", client(tmp_path))
    programs = {"dockerd": ":", "apt_get": apt(tmp_path), "apt_cache": HAS_ALL, "dpkg_query": f"echo {owner}: dockerd"}
    for _ in range(2):
        result = install(shell, tmp_path, "install docker buildx", **programs)
        assert (installed(tmp_path), "buildx plugin" in result.stderr) == (packages, not packages)
