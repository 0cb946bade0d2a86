"""Build the command table, importing only the commands that are needed."""

from __future__ import annotations

from importlib import import_module

from invoke.collection import Collection

from ..common.resources import DEVELOPER_COMMANDS
from ..session.console.audit_hooks import set_recorder

# command -> "module:function" in fabfile. The chaos commands are generated from the catalog of faults.
_COMMANDS = {
    "init": "onboarding.init.commands:init",
    "detect": "deploy.commands:detect",
    "plan": "deploy.commands:plan",
    "deploy": "deploy.commands:deploy",
    "host.rollback": "deploy.commands:rollback",
    "unlock": "deploy.commands:unlock",
    "add-worker": "operations.hosts.commands.membership:add_worker",
    "trust": "operations.hosts.commands.membership:trust",
    "status": "health.commands:status",
    "verify": "health.commands:verify",
    "host.promote": "health.commands:promote",
    "events": "health.commands:events",
    "consul-ui": "operations.cluster.commands.consul:consul_ui",
    "consul": "operations.cluster.commands.consul:consul",
    "demo": "cli.demo:demo",
    "pause": "operations.hosts.commands.maintenance:pause",
    "resume": "operations.hosts.commands.maintenance:resume",
    "recover": "operations.cluster.commands.recover:recover",
    "takeover": "operations.cluster.commands.snapshot:takeover",
    "destroy": "operations.hosts.commands.destroy:destroy",
    "doctor": "observe.doctor.commands:doctor",
    "upgrade": "operations.cluster.commands.upgrade:upgrade",
    "outdated": "observe.doctor.commands:outdated",
    "audit": "observe.monitoring.commands:audit",
    "dashboard": "observe.dashboard.commands:dashboard",
    "logs": "observe.monitoring.logs:logs",
    "requests": "observe.monitoring.requests:requests",
    "metrics": "observe.monitoring.commands:metrics",
    "alerts.list": "observe.monitoring.commands:list_",
    "alerts.test": "observe.monitoring.commands:send_test",
    "alerts.silence": "observe.monitoring.commands:silence",
    "access.add": "operations.access.commands:add",
    "access.list": "operations.access.commands:list_",
    "access.remove": "operations.access.commands:remove",
    "app.list": "operations.apps.commands:list_",
    "app.remove": "operations.apps.commands:remove",
    "host.keys": "cli.reference:host_keys",
    "host.exec": "operations.hosts.commands.inspect:exec_",
    "host.shell": "operations.hosts.commands.inspect:shell",
    "host.logs": "observe.monitoring.logs:host_logs",
    "host.restart": "operations.hosts.commands.inspect:restart",
    "host.drain": "operations.hosts.commands.maintenance:drain",
    "host.undrain": "operations.hosts.commands.maintenance:undrain",
    "host.add": "operations.hosts.commands.membership:add",
    "host.remove": "operations.hosts.commands.membership:remove",
    "host.replace": "operations.hosts.commands.membership:replace",
    "host.reboot": "operations.hosts.commands.maintenance:reboot",
    "host.update": "operations.hosts.commands.maintenance:update",
    "lab.up": "lab.commands:up",
    "lab.down": "lab.commands:down",
    "lab.status": "lab.commands:status",
    "postgres.import": "storage.postgres.commands:import_",
    "postgres.psql": "storage.postgres.commands:psql",
    "postgres.switchover": "storage.postgres.commands:switchover",
    "secrets.rotate": "operations.cluster.commands.secrets:rotate",
    "secrets.export": "operations.cluster.commands.secrets:export",
    "secrets.import": "operations.cluster.commands.secrets:import_",
    "secrets.set": "operations.cluster.commands.secrets:set_",
    "secrets.list": "operations.cluster.commands.secrets:list_",
    "secrets.unset": "operations.cluster.commands.secrets:unset",
    "service.list": "operations.services.commands:list_",
    "service.deploy": "operations.services.commands:deploy",
    "service.scale": "operations.services.commands:scale",
    "service.stop": "operations.services.commands:stop",
    "service.restart": "operations.services.commands:restart",
    "service.import": "onboarding.importers.commands:import_",
    "service.maintenance": "operations.services.commands:maintenance",
    "service.start": "operations.services.commands:start",
    "service.keys": "cli.reference:service_keys",
    "service.rollback": "operations.services.commands:rollback",
    "service.exec": "operations.services.commands:exec_",
    "service.forward": "operations.services.forward:forward",
    "service.run": "operations.services.commands:run",
    "service.logs": "observe.monitoring.logs:service_logs",
    "snapshot.save": "operations.cluster.commands.snapshot:save",
    "snapshot.list": "operations.cluster.commands.snapshot:list_",
    "snapshot.get": "operations.cluster.commands.snapshot:get",
    "snapshot.restore": "operations.cluster.commands.snapshot:restore",
    "volume.list": "storage.volumes.commands:list_",
    "volume.move": "storage.volumes.commands:move",
    "volume.backup": "storage.backups.commands:backup",
    "volume.backups": "storage.backups.commands:backups",
    "volume.check": "storage.backups.commands:check",
    "volume.restore": "storage.backups.commands:restore",
    "volume.download": "storage.backups.commands:download",
    "volume.key": "storage.backups.commands:key",
    "volume.rename": "storage.backups.commands:rename",
    "volume.salvage": "storage.volumes.standby.commands:salvage",
    "volume.remove": "storage.volumes.commands:remove",
}
_DEVELOPER_PREFIXES = ("test", "docs", "bench.")
GROUPS = frozenset({"chaos", *(name.partition(".")[0] for name in (*_COMMANDS, *_DEVELOPER_PREFIXES) if "." in name)})


def namespace(command_line: str | None = None, root: Collection | None = None) -> Collection:
    """Build the command table, and set the audit recorder that all commands share.

    Args:
        command_line: If given, commands whose names do not occur in it may be left out. Importing all commands takes
            longer than many of them run.
        root: A collection to complete, instead of a new one.
    """

    def is_needed(name: str) -> bool:
        return command_line is None or name in command_line

    root = Collection() if root is None else root
    for name in filter(is_needed, _COMMANDS):
        _add_command(root, name)
    if is_needed("chaos.") and "chaos" not in root.collections:
        from ..chaos.commands import build_chaos_collection

        root.add_collection(build_chaos_collection())
    if any(map(is_needed, _DEVELOPER_PREFIXES)) and DEVELOPER_COMMANDS.is_dir():
        from tests.commands import register

        register(root)
    if root.task_names:
        from ..session.console.audit_recorder import AuditRecorder  # loads the SSH libraries, which `--help` does not need

        set_recorder(AuditRecorder())
    return root


def _add_command(root: Collection, name: str) -> None:
    """Import a command and add it to its group, or to `root` if it has none."""
    module, function = _COMMANDS[name].split(":")
    group = name.rpartition(".")[0]
    if group and group not in root.collections:
        root.add_collection(Collection(group))
    collection = root.collections[group] if group else root
    collection.add_task(getattr(import_module(f"..{module}", __package__), function))
