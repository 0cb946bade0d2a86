"""The /tmp of a command service."""

from __future__ import annotations

from nexus_agents.worker.files import temporary
from tests.support.messages import make_spec


def test_directory_is_emptied_before_a_start_only_if_it_has_files(tmp_path, monkeypatch):
    monkeypatch.setattr(temporary, "_PARENT", str(tmp_path))
    spec = make_spec(command=("run",), image=None)
    temporary.create(spec, spec.instance)
    before, after = (f"{setting}={temporary.EMPTY_COMMAND}" for setting in ("ExecStartPre", "ExecStopPost"))
    assert {before, after} & {*temporary.unit_lines(spec)} == {after}
    (tmp_path / spec.instance / "left by a power loss").touch()
    assert {before, after} <= {*temporary.unit_lines(spec)}
