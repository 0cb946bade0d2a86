"""Read the Git commit of the project directory, and compare it with a deployed one."""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path

from ..config.model.record import MAX_ANCESTORS, Ancestry, Commit

_GIT_TIMEOUT = 2  # seconds
_ID_LENGTH = 12


def read_head(directory: Path) -> str:
    """Return the full hash of HEAD. Empty without Git or without a commit."""
    result = _run_git(directory, "rev-parse", "--quiet", "--verify", "HEAD")
    return result.stdout.strip() if result else ""


def read_commit(directory: Path, files: tuple[str, ...] = (".",)) -> Commit | None:
    """Return HEAD, which is dirty if any of `files` has uncommitted changes. None without Git or without a commit."""
    history = _run_git(directory, "rev-list", f"--max-count={MAX_ANCESTORS + 1}", "HEAD", "--")
    if history is None or history.returncode != 0 or not history.stdout:
        return None
    head, *ancestors = (line[:_ID_LENGTH] for line in history.stdout.split())
    diff = _run_git(directory, "diff", "--quiet", "--no-ext-diff", "--no-textconv", "HEAD", "--", *files)
    shallow = _run_git(directory, "rev-parse", "--is-shallow-repository")
    is_shallow = shallow is not None and shallow.stdout.strip() == "true"
    if is_shallow and (raw := _run_git(directory, "cat-file", "commit", "HEAD")):  # it names the missing parents
        parents = re.findall(rf"^parent (\w{{{_ID_LENGTH}}})", raw.stdout.partition("\n\n")[0], re.MULTILINE)
        ancestors = list(dict.fromkeys((*parents, *ancestors)))[:MAX_ANCESTORS]
    roots = None if is_shallow else _run_git(directory, "rev-list", "--first-parent", "--max-parents=0", "HEAD", "--")
    return Commit(
        id=head,
        is_dirty=diff is not None and diff.returncode == 1,
        ancestors=tuple(ancestors),
        is_shallow=is_shallow,
        root=roots.stdout[:_ID_LENGTH] if roots else "",
    )


def compare_commits(directory: Path, local: Commit | None, deployed: Commit | None) -> Ancestry:
    """Return how the checkout in `directory`, which is at `local`, relates to the deployed commit. Nothing is fetched."""
    # The deployed ID comes from the cluster, and must not become an option of Git.
    if not (local and deployed and re.fullmatch("[0-9a-f]+", deployed.id)) or deployed.id in (local.id, *local.ancestors):
        return Ancestry.CURRENT
    if local.id in deployed.ancestors or _is_ancestor(directory, local.id, deployed.id):
        return Ancestry.BEHIND
    if local.is_shallow or _is_ancestor(directory, deployed.id, local.id):
        return Ancestry.CURRENT
    return Ancestry.UNRELATED if local.root and deployed.root not in ("", local.root) else Ancestry.DIVERGED


def blob_id(text: str) -> str:
    """Return the ID that Git gives a file with this content."""
    content = text.encode(errors="replace")
    return hashlib.sha1(b"blob %d\0%s" % (len(content), content), usedforsecurity=False).hexdigest()


def read_file_history(file: Path) -> list[str]:
    """Return the `blob_id` of each version of a file in the history of HEAD, newest first. Empty without Git."""
    options = ("-m", "--raw", "--no-abbrev", "--format=", "--no-show-signature")
    log = _run_git(file.parent, "log", *options, "HEAD", "--", file.name)
    return [line.split()[3] for line in log.stdout.splitlines() if line.startswith(":")] if log else []


def _is_ancestor(directory: Path, older: str, newer: str) -> bool:
    result = _run_git(directory, "merge-base", "--is-ancestor", older, newer)
    return result is not None and result.returncode == 0


def _run_git(directory: Path, *args: str) -> subprocess.CompletedProcess[str] | None:
    """Run Git, or return None if it is missing or times out. The repository's fsmonitor program is never started."""
    argv = ["git", "-C", str(directory), "-c", "core.fsmonitor=false", *args]
    try:
        return subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_GIT_TIMEOUT,
            check=False,
        )
    except (OSError, ValueError, subprocess.SubprocessError):
        return None
