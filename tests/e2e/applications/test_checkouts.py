"""A checkout that lacks what is deployed, or names it differently, cannot replace it unasked."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tests.e2e.support.lab import Lab, services
from tests.e2e.support.repositories import ENTRY_POINTS, Repository, application

_DB = {"command": ["sh", "-c", "echo $NEXUS_APP >>/srv/data/starts && exec sleep infinity"], "volumes": ["data:/srv/data"]}


def test_diverged_checkout_and_other_repository_are_refused(lab: Lab, tmp_path: Path) -> None:
    def document(seconds: int) -> dict[str, object]:
        return {"app": "wiki", "cluster": ENTRY_POINTS, "services": {"web": ["sleep", str(seconds)]}}

    with application(tmp_path / "wiki", document(9000)) as ann:
        bo, other = ann.clone(tmp_path / "bo"), Repository.create(tmp_path / "other")
        ann.commit({"services.yml": document(9001)})
        ann.inv_ok("deploy", "--yes")
        bo.commit({"README": "Wiki"})
        assert "--accept-risk behind:wiki" in bo.refusal("deploy", "--yes")
        for seconds in (9002, 9003):
            other.commit({"services.yml": document(seconds)})
        assert "--accept-risk unrelated:wiki" in other.clone(tmp_path / "ci", "--depth=1").refusal("deploy", "--yes")
        assert "nothing changed" in ann.inv_ok("deploy")


def test_deploy_never_drops_a_host(lab: Lab) -> None:
    original = lab.inventory.read_text()
    lab.inventory.write_text(re.sub(r"(?m)^  w2:.*\n", "", original))
    try:
        assert lab.inv("plan").returncode == 1
        result = lab.inv("deploy", "--yes")
    finally:
        lab.inventory.write_text(original)
    assert (result.returncode, "the cluster has hosts that" in result.stderr) == (1, True), result.stderr
    assert "nothing changed" in lab.deploy()


def test_application_is_renamed_with_its_data_as_the_guide_describes(lab: Lab, tmp_path: Path) -> None:
    with application(tmp_path / "old", {"services": {"db": _DB}}) as project:
        document, file = json.loads((project.directory / "services.yml").read_text()), str(tmp_path / "data.tar.gz")
        project.commit({"services.yml": {**document, "app": "new"}})
        assert "--accept-risk rename:old:new" in project.refusal("deploy", "--yes")

        project.inv_ok("app.remove", "old", "--yes", "--accept-risk", "remove:old_db")
        project.inv_ok("volume.backup", "old_data", file, "--yes")
        project.inv_ok("volume.restore", "data", file, "--host", "w1", "--yes")
        project.inv_ok("deploy", "--yes")
        assert lab.run("w1", "cat /var/lib/nexus-volumes/new_data/starts").split() == ["old", "new"]
        assert list(services(lab)) == ["new_db"]
        assert project.delete_application("new") == 0
