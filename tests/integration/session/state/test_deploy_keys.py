"""Test which deploy keys remain after the loss of managers."""

from __future__ import annotations

import pytest

from fabfile.common.atomic_write import write_atomically
from fabfile.session.state.operations import change_deploy_keys, known_keys, pull_state, retain_managers
from fabfile.session.workspace.vault.export import export_state, import_state
from nexus_agents.protocol.access import DeployKey


def set_keys(cluster, *names):
    keys = {name: DeployKey(name=name, app="shop", public_key=f"ssh-ed25519 {name}") for name in names}
    change_deploy_keys(cluster, lambda _: keys)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("machine", "expected"), [("ann", "exported"), ("fresh", "exported"), ("bo", "later")])
def test_recovery_from_an_export_takes_the_newest_keys(site, machine, expected):
    ann, bo = site.operator("ann"), site.operator("bo")
    site.deploy(ann)
    set_keys(ann, "earlier")
    pull_state(bo)
    set_keys(bo, "exported")
    (file := site.root / "prod.age").write_bytes(export_state(bo.state, "passphrase"))
    set_keys(bo, "later")
    new = site.operator(machine, network=1)
    import_state(file, new.state, "passphrase", replace=True, new_hosts=True)
    site.deploy(new)
    assert [*known_keys(new)] == [expected]


def test_repeated_recovery_does_not_bring_back_a_removed_key(site):
    ann = site.operator("ann")
    site.deploy(ann)
    set_keys(ann, "contractor")
    (file := site.root / "prod.age").write_bytes(export_state(ann.state, "passphrase"))
    set_keys(ann, "ci")
    new = site.operator("ann", network=1)
    for _ in range(2):  # `recover` imports again if it stopped before any host had an ID
        import_state(file, new.state, "passphrase", replace=True, new_hosts=True)
    site.deploy(new)
    assert [*known_keys(new)] == ["ci"]


def test_interrupted_recovery_does_not_bring_back_a_removed_key(site, monkeypatch):
    def interrupt(path, *arguments):
        if path.parent == new.state:  # not the backup of the replaced files
            raise KeyboardInterrupt
        write_atomically(path, *arguments)

    ann = site.operator("ann")
    site.deploy(ann)
    set_keys(ann, "contractor")
    (file := site.root / "prod.age").write_bytes(export_state(ann.state, "passphrase"))
    set_keys(ann, "ci")
    new = site.operator("ann", network=1)
    with monkeypatch.context() as patch:
        patch.setattr("fabfile.session.workspace.vault.export.write_atomically", interrupt)
        with pytest.raises(KeyboardInterrupt):
            import_state(file, new.state, "passphrase", replace=True, new_hosts=True)
    import_state(file, new.state, "passphrase", replace=True, new_hosts=True)
    site.deploy(new)
    assert [*known_keys(new)] == ["ci"]


def test_key_that_a_survivor_brings_back_is_reported(site):
    ann, bo = site.operator("ann"), site.operator("bo")
    site.deploy(ann)
    set_keys(ann, "contractor")
    site.down = {"m3"}
    set_keys(ann)
    site.down = {"m1", "m2"}
    pull_state(bo)
    retain_managers(bo, ["m3"])
    assert any("contractor" in warning for warning in pull_state(ann))
