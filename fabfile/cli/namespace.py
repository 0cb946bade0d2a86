"""Build the command table, importing only the commands that are needed."""

from __future__ import annotations

from importlib import import_module

from invoke.collection import Collection

from ..common.resources import DEVELOPER_COMMANDS
from ..console.audit_hooks import set_recorder

# command -> "module:function" in fabfile. The chaos commands are generated from the catalog of faults.
_COMMANDS = {
    "init": "init.commands:init",
    "detect": "deploy.commands:detect",
    "plan": "deploy.commands:plan",
    "deploy": "deploy.commands:deploy",
    "host.rollback": "deploy.commands:rollback",
    "unlock": "deploy.commands:unlock",
    "add-worker": "hosts.commands.membership:add_worker",
    "trust": "hosts.commands.membership:trust",
    "status": "health.commands:status",
    "verify": "health.commands:verify",
    "host.promote": "health.commands:promote",
    "events": "health.commands:events",
    "consul-ui": "cluster.commands.consul:consul_ui",
    "consul": "cluster.commands.consul:consul",
    "demo": "cli.demo:demo",
    "pause": "hosts.commands.maintenance:pause",
    "resume": "hosts.commands.maintenance:resume",
    "recover": "cluster.commands.recover:recover",
    "takeover": "cluster.commands.snapshot:takeover",
    "destroy": "hosts.commands.destroy:destroy",
    "doctor": "doctor.commands:doctor",
    "upgrade": "cluster.commands.upgrade:upgrade",
    "outdated": "doctor.commands:outdated",
    "audit": "monitoring.commands:audit",
    "dashboard": "dashboard.commands:dashboard",
    "logs": "monitoring.logs:logs",
    "metrics": "monitoring.commands:metrics",
    "alerts.list": "monitoring.commands:list_",
    "alerts.test": "monitoring.commands:send_test",
    "alerts.silence": "monitoring.commands:silence",
    "app.list": "apps.commands:list_",
    "app.remove": "apps.commands:remove",
    "host.keys": "cli.reference:host_keys",
    "host.exec": "hosts.commands.inspect:exec_",
    "host.shell": "hosts.commands.inspect:shell",
    "host.logs": "monitoring.logs:host_logs",
    "host.restart": "hosts.commands.inspect:restart",
    "host.drain": "hosts.commands.maintenance:drain",
    "host.undrain": "hosts.commands.maintenance:undrain",
    "host.add": "hosts.commands.membership:add",
    "host.remove": "hosts.commands.membership:remove",
    "host.replace": "hosts.commands.membership:replace",
    "host.reboot": "hosts.commands.maintenance:reboot",
    "host.update": "hosts.commands.maintenance:update",
    "lab.up": "lab.commands:up",
    "lab.down": "lab.commands:down",
    "lab.status": "lab.commands:status",
    "postgres.import": "postgres.commands:import_",
    "postgres.psql": "postgres.commands:psql",
    "postgres.switchover": "postgres.commands:switchover",
    "secrets.rotate": "cluster.commands.secrets:rotate",
    "secrets.export": "cluster.commands.secrets:export",
    "secrets.import": "cluster.commands.secrets:import_",
    "secrets.set": "cluster.commands.secrets:set_",
    "secrets.list": "cluster.commands.secrets:list_",
    "secrets.unset": "cluster.commands.secrets:unset",
    "service.list": "services.commands:list_",
    "service.deploy": "services.commands:deploy",
    "service.scale": "services.commands:scale",
    "service.stop": "services.commands:stop",
    "service.restart": "services.commands:restart",
    "service.import": "importers.commands:import_",
    "service.maintenance": "services.commands:maintenance",
    "service.start": "services.commands:start",
    "service.keys": "cli.reference:service_keys",
    "service.rollback": "services.commands:rollback",
    "service.exec": "services.commands:exec_",
    "service.forward": "services.forward:forward",
    "service.run": "services.commands:run",
    "service.logs": "monitoring.logs:service_logs",
    "snapshot.save": "cluster.commands.snapshot:save",
    "snapshot.list": "cluster.commands.snapshot:list_",
    "snapshot.get": "cluster.commands.snapshot:get",
    "snapshot.restore": "cluster.commands.snapshot:restore",
    "volume.list": "volumes.commands:list_",
    "volume.move": "volumes.commands:move",
    "volume.backup": "backups.commands:backup",
    "volume.backups": "backups.commands:backups",
    "volume.check": "backups.commands:check",
    "volume.restore": "backups.commands:restore",
    "volume.download": "backups.commands:download",
    "volume.key": "backups.commands:key",
    "volume.rename": "backups.commands:rename",
    "volume.salvage": "volumes.commands:salvage",
    "volume.remove": "volumes.commands:remove",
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
        from ..console.audit_recorder import AuditRecorder  # loads the SSH libraries, which `--help` does not need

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
