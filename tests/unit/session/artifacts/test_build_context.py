"""Tests for listing, hashing and packing the context of a build on a worker."""

from __future__ import annotations

import os
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from fabfile.common.errors import NexusError
from fabfile.config.model.image import ImageBuild
from fabfile.session.artifacts import build_context, file_index
from fabfile.session.artifacts.build_context import BuildContext, check_isolation, needs_buildkit, read_context

FILES = {"a.txt", "src/b.py", "src/b.pyc", "tmp/.keep", "tmp/c"}


def project(directory: Path, dockerfile: str = "COPY . .", ignore: str = "") -> BuildContext:
    for name, text in (dict.fromkeys(FILES, "") | {"Dockerfile": dockerfile, ".dockerignore": ignore}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return read_context(ImageBuild(), directory)


@pytest.mark.parametrize(
    ("ignore", "omitted"),
    [
        ("*.pyc\n#tmp", set()),
        ("**/*.py[cod]", {"src/b.pyc"}),
        ("/tmp/*\n!/tmp/.keep", {"tmp/c"}),
        ("!tmp/c\ntmp/", {"tmp/c", "tmp/.keep"}),
        ("*\n!**/?.py", FILES - {"src/b.py"}),
    ],
)
def test_ignored_files_are_not_sent(tmp_path: Path, ignore: str, omitted: set[str]) -> None:
    project(tmp_path / "app", ignore=ignore).pack(tmp_path / "tar")
    with tarfile.open(tmp_path / "tar") as tar:
        assert {name for name in FILES if f"context/{name}" not in tar.getnames()} == omitted
        assert "Dockerfile" in tar.getnames()


@pytest.mark.parametrize(
    ("instruction", "inputs"),
    [
        ("COPY --from=build tmp /", {"a.txt"}),
        ("add --chown=1 ./src/*.py \\\n# comment\n /tmp/ /app/", FILES - {"src/b.pyc"}),
        ("RUN --mount=type=cache,target=/c make", {"a.txt"}),
        ("RUN --mount=target=. make", FILES),
        ("COPY ./ /app", FILES),
        ("COPY $NAME /", FILES),
        ('COPY ["src","/"]', FILES),
    ],
)
def test_only_files_that_the_build_can_read_are_inputs(tmp_path: Path, instruction: str, inputs: set[str]) -> None:
    assert FILES.intersection(project(tmp_path, f"COPY a.txt /\n{instruction}").names) == inputs


def test_target_of_a_copied_link_is_an_input(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("src")
    assert {"link", "src/b.py"} <= set(project(tmp_path, "COPY link/b.py /").names)


def test_digest_covers_content_modes_and_settings_but_not_times(tmp_path: Path) -> None:
    first, file = project(tmp_path / "one"), tmp_path / "one/a.txt"

    def digest(build: ImageBuild | None = None) -> str:
        return read_context(build or ImageBuild(), first.directory).digest

    os.utime(file, (1, 1))
    assert digest() == project(tmp_path / "two").digest
    seen = {digest(), digest(ImageBuild(args={"A": "1"})), digest(ImageBuild(target="run"))}
    file.chmod(0o755)
    seen.add(digest())
    file.write_text("changed")
    assert len({*seen, digest()}) == 5


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("COPY --from=a --chown=b c d", False),
        ("RUN make --jobs 2", False),
        ("COPY --from=a --chmod=755 c d", True),
        ("RUN --mount=type=cache,target=/c make", True),
        ("RUN <<EOF", True),
        ("RUN cat << EOF", True),
        ("COPY <<\\EOF /a", True),
        ("FROM --platform=$BUILDPLATFORM golang", True),
        ("FROM base-${TARGETARCH}", True),
        ("ARG TARGETARCH", False),
        ("ARG TARGETOS TARGETARCH", True),
        ("ENV MAJOR=${VERSION%%.*}", True),
        ("RUN echo ${VERSION%%.*}", False),
    ],
)
def test_buildkit_is_used_only_for_its_own_syntax(tmp_path: Path, line: str, expected: bool) -> None:
    assert needs_buildkit(ImageBuild(), project(tmp_path, line).directory) == expected


@pytest.mark.parametrize(
    "step",
    [
        "RUN --network=host make",
        'onbuild run --mount=type=cache,target=/c \\\n# comment\n --net\\\nwork="host" make',
        "# escape=`\nRUN `\n --network=host make",
        "ADD http://a.test/x /x",
        'ADD --chown=1 ["a","https://a.test/x","/x/"]',
        "ADD git@a.test:x.git /x",
        "ADD ${URL} /x",
        "ADD http:/${EMPTY}/a.test/x /x",
        "ADD ${URL:-a b} /x",
        r'ADD ["http\u003a//a.test/x", "/x"]',
        "ADD deploy@a.test:x.git /x",
        "ADD --checksum= http://a.test/x /x",
        "ADD --checksum=$EMPTY http://a.test/x /x",
    ],
)
def test_step_that_uses_the_workers_network_is_refused(step: str) -> None:
    with pytest.raises(NexusError, match="host's network"):
        check_isolation(step.encode(), "web")


def test_isolated_steps_are_accepted() -> None:
    steps = b"""RUN --network=none echo --network=host
        RUN curl https://a.test/x -o x
        ADD --chown=$USER app-$VERSION.tar $HOME
        ADD --chown=app:app logo@2x.png /x
        ADD --checksum=sha256:$SUM https://a.test/x /x
        ADD --checksum=sha256:00 https://a.test/x /x"""
    check_isolation(steps, "web")


def test_only_changed_files_are_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(file_index, "SETTLE_TIME", -60)
    (project := tmp_path / "project").mkdir()
    for name, text in {"Dockerfile": "FROM scratch\nCOPY . /", "code": "one", ".env": "TOKEN=1"}.items():
        (project / name).write_text(text)
    readers = {name: Mock(wraps=getattr(build_context, name)) for name in ("scan_file", "file_sha256")}
    for name, reader in readers.items():
        monkeypatch.setattr(build_context, name, reader)

    def scan() -> tuple[str, list[str]]:
        build, warnings = ImageBuild(context="."), list[str]()
        directory = build_context.check_context(build, project, tmp_path / "state", "web", warnings.append)
        return build_context.read_context(build, directory).digest, warnings

    first = scan()
    assert (scan(), len(first[1]), [reader.call_count for reader in readers.values()]) == (first, 1, [3, 3])
    (project / "code").write_text("three")
    assert (scan()[0] != first[0], [reader.call_count for reader in readers.values()]) == (True, [4, 4])


def test_ignore_file_that_cannot_be_followed_is_refused(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile.dockerignore").symlink_to("missing")
    with pytest.raises(NexusError, match="a link to one that you can read"):
        project(tmp_path)
