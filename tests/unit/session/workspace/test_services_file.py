"""Test locating and loading services.yml, setting a replica count in it, and undoing that edit."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from fabfile.common.errors import InputError, InvalidFile, MultipleErrors, NexusError
from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.cluster import Cluster
from fabfile.config.model.service import Services
from fabfile.session.workspace import services_file
from fabfile.session.workspace.editing import read_config_text, undo_edit
from fabfile.session.workspace.services_file import load_project, load_services_file, set_replicas
from nexus_agents.protocol.spec import Replicas

MINIMAL = "services: {web: {command: [run], replicas: 1}}\n"
EXAMPLE = RESOURCES_DIR / "docs/examples/services.yml"


def scale_and_undo(directory: Path, text: str, count: int = 5, name: str = "web") -> str:
    """Return the text after set_replicas, and check that an undo restores the original bytes."""
    path = directory / "services.yml"
    path.write_bytes(text.encode())
    edit = set_replicas(path, name, count)
    new = path.read_bytes().decode()
    assert edit.old == text
    assert load_from(directory).service(name).replicas == Replicas(min=count, max=count)
    undo_edit(edit)
    assert path.read_bytes() == text.encode()
    return new


def load_from(directory: Path) -> Services:
    return load_services_file(Cluster("c", (), directory / "hosts.yml", directory / ".nexus/c", "c"))


def scale_error(directory: Path, text: str, name: str = "web", count: int = 5) -> InputError:
    """Return the error of set_replicas, and check that the file is unchanged and no temporary file is left."""
    path = directory / "services.yml"
    path.write_bytes(text.encode())
    with pytest.raises(InputError) as caught:
        set_replicas(path, name, count)
    assert path.read_bytes() == text.encode()
    assert os.listdir(directory) == ["services.yml"]
    return caught.value


def test_services_file_defaults_to_the_inventorys_directory(tmp_path: Path) -> None:
    """A missing file means no services."""
    assert load_from(tmp_path) == Services((), None)
    (tmp_path / "services.yml").write_text(MINIMAL)
    assert [s.name for s in load_from(tmp_path)] == ["web"]
    assert load_from(tmp_path).source == tmp_path / "services.yml"


def test_variables_come_from_environment_dotenv_and_env_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment overrides `.env`. An env_file is relative to services.yml and must be a regular file."""
    monkeypatch.setenv("NEXUS_TEST_A", "outside")
    text = "services: {web: {command: run, env_file: sub/web.env, env: ['A=${NEXUS_TEST_A}', 'B=${NEXUS_TEST_B}']}}"
    (tmp_path / "services.yml").write_text(text)
    (tmp_path / ".env").write_text("NEXUS_TEST_A=file\nNEXUS_TEST_B=file\n")
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/web.env").write_text("C=d")
    assert load_from(tmp_path).service("web").env == {"A": "outside", "B": "file", "C": "d"}
    (tmp_path / "sub/web.env").unlink()
    os.mkfifo(tmp_path / "sub/web.env")
    with pytest.raises(InputError, match=r"sub/web.env cannot be read: is not a regular file"):
        load_from(tmp_path)


def test_unreadable_services_file_raises_input_error(tmp_path: Path) -> None:
    (tmp_path / "latin.yml").write_bytes("# Bär".encode("latin-1"))
    for name, message in [
        ("none.yml", "none.yml: not found"),
        (".", "is a directory, not a file"),
        ("latin.yml", "latin.yml:1: is not UTF-8"),
        ("a\0b", "cannot be read"),
    ]:
        with pytest.raises(InputError, match=message):
            read_config_text(tmp_path / name, "")
    (tmp_path / "services.yml").symlink_to("gone.yml")
    with pytest.raises(InputError, match=r"is a broken symlink to gone\.yml"):
        load_from(tmp_path)


def test_errors_of_both_files_are_reported_together(tmp_path: Path) -> None:
    hosts, services_path = tmp_path / "hosts.yml", tmp_path / "services.yml"
    hosts.write_text("cluster: c\nhosts: {m1: {ssh: a, roles: [manager]}}\n")
    services_path.write_text(MINIMAL)
    cluster, warnings, services = load_project(str(hosts), {}, tmp_path)
    assert (cluster.name, warnings, [s.name for s in services]) == ("c", (), ["web"])
    services_path.write_text("services: {web: {command: run, port: 0}}")
    with pytest.raises(InvalidFile) as caught:
        load_project(str(hosts), {}, tmp_path)
    assert [(error.path, error.line) for error in caught.value.validation_errors] == [(("services", "web", "port"), 1)]
    hosts.write_text("cluster: c\nhosts: {m1: {ssh: a, roles: [managr]}}\n")
    with pytest.raises(MultipleErrors) as caught:
        load_project(str(hosts), {}, tmp_path)
    assert [e.message.partition(":")[0] for e in caught.value.errors] == ["hosts.yml", "services.yml"]
    assert caught.value.errors[0].hint != caught.value.errors[1].hint
    services_path.unlink()
    with pytest.raises(InputError) as hosts_only:
        load_project(str(hosts), {}, tmp_path)
    assert all(problem.startswith("hosts.yml:") for problem in hosts_only.value.problems)


def test_set_replicas_changes_only_the_count_in_the_example(tmp_path: Path) -> None:
    text = EXAMPLE.read_text()
    shutil.copy(EXAMPLE.parent / "web.env", tmp_path)
    shutil.copy(EXAMPLE.with_name("web.conf"), tmp_path)
    shutil.copy(EXAMPLE.with_name("api.pem"), tmp_path)
    assert scale_and_undo(tmp_path, text) == text.replace("    replicas: 2\n", "    replicas: 5\n")
    assert scale_and_undo(tmp_path, text, 12, "node-exporter") == text.replace("replicas: all\n", "replicas: 12\n")


@pytest.mark.parametrize(
    ("text", "new"),
    [
        (MINIMAL, MINIMAL.replace("1", "5")),
        ("services:\n  web:\n    replicas:   10   # ten\n    command: run", None),
        ("services:\n  web: {command: run,\n    'replicas': &n 10, port: 8010} # x\n  b: [a]\n", None),
        ("services:\n  web:\n    command: run\n    replicas: !!int 10\n", None),
        ("services:\n  web:\n    command: run\n    replicas: ${NO_SUCH:-10} # x\n", "    replicas: 5 # x\n"),
        ('services:\n  web:\n    command: run\n    replicas: "all" # all\n', "replicas: 5 # all\n"),
        ("services:\n  web: {command: run, replicas: &a all}\n", "replicas: &a 5}\n"),
        ("\ufeffservices:\r\n  web:\r\n    replicas: 10\r\n    command: run\r\n", None),
        ('{"services": {"web": {"replicas": 10, "command": ["run"]}}}', None),
        ("services: # ä🎉\n  web:\n    command: run # é🎉\n    replicas: 10\n...\n", None),
        ("services:\t\n  web:\t# x\n    command:\trun\n    replicas:\t10\t# ten\n", None),
        ("services:\n  web: {command: run,\treplicas:\t10\t}\t# x\n", None),
        ("# x\n\ufeffservices:\n  web:\n    command: run\n    replicas: 10\n", None),
        ("\ufeff\ufeffservices:\n  web: {command: run, replicas: 10}\n", None),
    ],
    ids=[
        "flow",
        "no-newline",
        "anchor",
        "tag",
        "interpolated",
        "quoted",
        "anchored-all",
        "bom-crlf",
        "json",
        "wide",
        "tabs",
        "flow-tabs",
        "late-bom",
        "two-boms",
    ],
)
def test_set_replicas_replaces_an_existing_value(tmp_path: Path, text: str, new: str | None) -> None:
    """Comments, anchors, a BOM, CRLF and JSON syntax are preserved."""
    result = scale_and_undo(tmp_path, text)
    assert result.endswith(new) if new else result == text.replace("10", "5", 1)


@pytest.mark.parametrize(
    ("text", "new"),
    [
        (
            "services:\n  web:\n    command: run   # it\n    port: 8080   # the port\n    # end of web\n\n  b: [x]\n",
            "services:\n  web:\n    command: run   # it\n    port: 8080   # the port\n    replicas: 5\n    # end of web\n\n"
            "  b: [x]\n",
        ),
        ("services:\n  web:\n      command: run", "services:\n  web:\n      command: run\n      replicas: 5\n"),
        (
            "services:\r\n  web:\r\n    command: run\r\n  b: [x]",
            "services:\r\n  web:\r\n    command: run\r\n    replicas: 5\r\n  b: [x]",
        ),
        (
            "services:\n  web:\n    command:\n    - run\n    - a # b\n  b: [x]\n",
            "services:\n  web:\n    command:\n    - run\n    - a # b\n    replicas: 5\n  b: [x]\n",
        ),
        (
            "services:\n  web:\n    command: [run]\n    env:\n      A:\n        x\n        y\n# end\n",
            "services:\n  web:\n    command: [run]\n    env:\n      A:\n        x\n        y\n    replicas: 5\n# end\n",
        ),
        (
            "services:\n  web:\n    command: >-\n      run\n      it\n  b: [x]\n",
            "services:\n  web:\n    command: >-\n      run\n      it\n    replicas: 5\n  b: [x]\n",
        ),
        (
            "services:\n  web:\n    command: |-\n      run",
            "services:\n  web:\n    command: |-\n      run\n    replicas: 5\n",
        ),
        (
            "services:\n  a: &a {command: &c [run], env: &e {A: b}}\n  web:\n    command: *c\n    env: *e # env\n",
            "services:\n  a: &a {command: &c [run], env: &e {A: b}}\n  web:\n    command: *c\n    env: *e # env\n"
            "    replicas: 5\n",
        ),
        (
            "services:\n  a: {command: &c [run]}\n  web: {command: *c }\n",
            "services:\n  a: {command: &c [run]}\n  web: {command: *c, replicas: 5 }\n",
        ),
        (
            "services: {web: {\n  command: run, port: 8080,  # p\n}}\n",
            "services: {web: {\n  command: run, port: 8080, replicas: 5,  # p\n}}\n",
        ),
        ('{"services":{"web":{"command":"run"}}}', '{"services":{"web":{"command":"run", "replicas": 5}}}'),
        (
            "services:\n  web: {command: [run], env: {A: b}} # x",
            "services:\n  web: {command: [run], env: {A: b}, replicas: 5} # x",
        ),
        (
            "services:\n  a: {env: &e {A: b}, command: x}\n  web:\n    command: run\n    env:\n      *e\n",
            "services:\n  a: {env: &e {A: b}, command: x}\n  web:\n    command: run\n    env:\n      *e\n    replicas: 5\n",
        ),
        ("services:\n    ? web\n    : command: run\n", "services:\n    ? web\n    : command: run\n      replicas: 5\n"),
        (
            "x-a: &a {command: x, replicas: 2}\nservices:\n  web:\n    user: u\n    <<: *a # it\n  b: *a\n",
            "x-a: &a {command: x, replicas: 2}\nservices:\n  web:\n    user: u\n    <<: *a # it\n    replicas: 5\n  b: *a\n",
        ),
        ("x-a: &a {command: x}\nservices: {web: {<<: *a}}", "x-a: &a {command: x}\nservices: {web: {<<: *a, replicas: 5}}"),
    ],
    ids=[
        "block",
        "no-newline",
        "crlf",
        "list-last",
        "nested-last",
        "folded-last",
        "literal-end",
        "alias",
        "flow-alias",
        "flow-lines",
        "json",
        "flow",
        "alias-line",
        "explicit-key",
        "merged",
        "flow-merged",
    ],
)
def test_set_replicas_appends_a_missing_key(tmp_path: Path, text: str, new: str) -> None:
    """The key follows the service's style and indentation."""
    assert scale_and_undo(tmp_path, text) == new


@pytest.mark.parametrize("text", [MINIMAL, "services: {web: [run]}", "services: {web: {command: run}}"])
def test_set_replicas_does_not_write_an_unchanged_count(tmp_path: Path, text: str) -> None:
    """This includes a count that is only the default."""
    path = tmp_path / "services.yml"
    path.write_text(text)
    before = path.stat()
    assert set_replicas(path, "web", 1).new == path.read_text()
    assert (path.stat().st_mtime_ns, path.stat().st_ino) == (before.st_mtime_ns, before.st_ino)


@pytest.mark.parametrize(
    ("text", "message", "hint"),
    [
        (
            "services: {web: [run]}",
            "services.web: must be a mapping to set replicas, not a list",
            "write it as a mapping: web: {command: [...], replicas: 5}",
        ),
        (
            "services: {web: run it}",
            "services.web: must be a mapping to set replicas, not a string",
            "write it as a mapping: web: {command: [...], replicas: 5}",
        ),
        (
            "x-a: &a {web: {command: run}}\nservices: {<<: *a}",
            "services.web: is defined through a merge key (<<)",
            "manually",
        ),
        (
            "x-a: &a {services: {web: {command: run}}}\n<<: *a",
            "services.web: is defined through a merge key (<<)",
            "manually",
        ),
        ("x-a: &a {command: run}\nservices:\n  web:\n    <<:\n    - *a\n", "cannot be changed", "manually"),
        (
            "services: {web: {command: run, replicas: {min: 1, max: 5, cpu: 9}}}",
            "services.web.replicas: is autoscaled",
            "change min and max in the file, or replace them with a number",
        ),
        ("services: {wed: [run]}", "services.web: service not found; did you mean wed?", "inv service.list"),
        ("services: {}", "services.web: service not found", "inv service.list"),
        ("services:\n  web: {command: run, port: 1.5}", "services.yml:2: services.web.port: 1.5 is not a port", ""),
        (
            "services:\n  web: {command: run, volumes: ['data:/x']}\n",
            "5 instances cannot share the volume data",
            "all keys",
        ),
        ("services:\n  a: &a {command: run}\n  web: *a\n", "cannot be changed without changing other lines", "manually"),
        ("services:\n  web: &a {command: run, replicas: 2}\n  b: *a\n", "cannot be changed without changing", "manually"),
        (
            "services:\n  a: {command: x, replicas: &n 3}\n  web: {command: x, replicas: *n}\n",
            "cannot be changed",
            "manually",
        ),
        ("services:\n  a: {command: [run, &n 3]}\n  web: {command: run, replicas: *n}\n", "cannot be changed", "manually"),
        ("services:\n  web:\n    replicas: |-\n      all\n    command: run\n", "cannot be changed", "manually"),
        (
            "services:\n  web:\n    command: x\n    env: &e\n      A: b\n  b:\n    command: x\n    env:   # y\n      *e\n",
            "services.b.replicas: cannot be changed",
            "manually",
        ),
    ],
    ids=[
        "list",
        "string",
        "merged",
        "all-merged",
        "merged-list",
        "autoscaled",
        "similar-name",
        "no-services",
        "invalid",
        "volume",
        "alias",
        "anchor",
        "number-alias",
        "list-item-alias",
        "literal",
        "alias-comment",
    ],
)
def test_set_replicas_refuses_unsafe_or_invalid_edits(tmp_path: Path, text: str, message: str, hint: str) -> None:
    error = scale_error(tmp_path, text, "b" if "services.b" in message else "web")
    assert message in error.message
    assert hint in error.hint


@pytest.mark.parametrize("count", [-1, 1001])
def test_set_replicas_rejects_count_out_of_range(tmp_path: Path, count: int) -> None:
    error = scale_error(tmp_path, MINIMAL, count=count)
    assert error.message == f"services.yml: services.web.replicas: {count} is out of range (0-1000)"


def test_control_characters_in_a_service_name_are_escaped(tmp_path: Path) -> None:
    assert scale_error(tmp_path, MINIMAL, "a\nb\x1b").message.isprintable()


def test_set_replicas_preserves_mode_and_symlink(tmp_path: Path) -> None:
    real, link = tmp_path / "real.yml", tmp_path / "services.yml"
    real.write_text(MINIMAL)
    real.chmod(0o640)
    link.symlink_to(real)
    set_replicas(link, "web", 3)
    assert link.is_symlink()
    assert real.stat().st_mode & 0o7777 == 0o640
    assert real.read_text() == MINIMAL.replace("1", "3")
    assert sorted(os.listdir(tmp_path)) == ["real.yml", "services.yml"]


@pytest.mark.skipif(os.geteuid() != 0, reason="changing a file's owner requires root")
def test_set_replicas_preserves_the_owner(tmp_path: Path) -> None:
    """After `sudo inv service.scale`, the file must still belong to the operator."""
    path = tmp_path / "services.yml"
    path.write_text(MINIMAL)
    os.chown(path, 12345, 54321)
    set_replicas(path, "web", 3)
    assert (path.stat().st_uid, path.stat().st_gid) == (12345, 54321)


def test_failed_write_leaves_the_file_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "services.yml"
    path.write_text(MINIMAL)

    def disk_full(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(services_file.os, "fsync", disk_full)
    with pytest.raises(NexusError, match="cannot be written: no space left"):
        set_replicas(path, "web", 3)
    assert path.read_text() == MINIMAL
    assert os.listdir(tmp_path) == ["services.yml"]


def common_prefix_length(a: str, b: str) -> int:
    """Return the length of the common prefix."""
    return next((n for n, (x, y) in enumerate(zip(a, b, strict=False)) if x != y), min(len(a), len(b)))


SERVICE_FIELDS = st.fixed_dictionaries(
    {"command": st.just(["run", 8080]) | st.just("run it")},
    optional={
        "replicas": st.integers(0, 1000) | st.just("all"),
        "env": st.dictionaries(st.sampled_from("ABC"), st.text("a #:{}'\"é", max_size=6)),
        "check": st.just({"ttl": True, "interval": 2}),
        "labels": st.just({"a": "b"}),
        "stop_timeout": st.just("10s"),
    },
)


@pytest.mark.slow
@given(
    st.lists(SERVICE_FIELDS, min_size=1, max_size=4),
    st.data(),
    st.integers(0, 1000),
    st.sampled_from([None, True, False]),
    st.sampled_from([2, 4, 7]),
    st.sampled_from(["", "# end\n", "\n\n  # odd\n"]),
    st.sampled_from(["\n", "\r\n"]),
)
def test_set_replicas_changes_nothing_else_in_any_style(
    tmp_path_factory: pytest.TempPathFactory,
    definitions: list[dict[str, object]],
    data: st.DataObject,
    count: int,
    flow: bool | None,
    indent: int,
    tail: str,
    newline: str,
) -> None:
    file = {
        "services": {f"s{n}": dict(data.draw(st.permutations(list(fields.items())))) for n, fields in enumerate(definitions)}
    }
    name = data.draw(st.sampled_from(sorted(file["services"])))
    style: dict[str, object] = {"default_flow_style": flow, "indent": indent, "width": 40}
    text = yaml.safe_dump(file, sort_keys=False, allow_unicode=True, **style) + tail
    text = text.replace("\n", newline)
    directory = tmp_path_factory.mktemp("edit")
    result = scale_and_undo(directory, text, count, name)
    path = directory / "services.yml"
    before = load_from(directory)
    path.write_bytes(result.encode())
    expected = Replicas(min=count, max=count)
    assert list(load_from(directory)) == [replace(s, replicas=expected) if s.name == name else s for s in before]
    prefix = common_prefix_length(text, result)
    suffix = common_prefix_length(text[prefix:][::-1], result[prefix:][::-1])
    inserted, removed = result[prefix : len(result) - suffix], text[prefix : len(text) - suffix]
    assert removed in ("all", "") or removed.isdigit()
    assert set(inserted) <= set(f"\r\n ,replicas:{count}")
