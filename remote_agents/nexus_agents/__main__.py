"""Entry point of `nexus-agents.pyz`: start an agent or run a helper subcommand.

`nexus-agents.pyz AGENT SETTINGS.json` starts one of `AGENTS`. The helper subcommands are:

- `exec`, `run`: run an operator's command over SSH (`worker.exec_command`).
- `assets`: extract assets from an image, for pulls and deploys (`worker.files.assets`).
- `pull`: pull an image that a standby needs, for the delivery agent (`worker.images.standby_pull`).
- `secret-owner`, `volume-owner`, `check-paths`: prepare an instance before it starts (`worker.files.secret_owner`,
  `worker.volumes.owner`, `worker.volumes.host_paths`).
- `grant`, `fetch`, `share`, `serve-peer`: copy images and sources between hosts (`delivery.grants`, `delivery.fetch`,
  `delivery.shared_image`, `delivery.peer_server`).
- `failure-log`: print the log lines that explain a failed version (`worker.health.failure_log`).
- `bad-release`: publish and withdraw a broken version for a drill (`chaos.bad_release`).
- `backups`, `dump`: back up, restore or drill a volume (`backups.main`), and print a dump (`backups.dump`).
- `backup-directory`: prepare the backup server's directory (`backups.directory`).
- `staging`: download and clean up for a restore or a restore drill (`backups.staging`).
- `standby`, `receive-standby`: change an application's standby volumes, and receive their copy (`standby.main`,
  `standby.receiver`). `standby-agent` and `standby-lease` start their agents, with `SETTINGS.json APP`.
- `standby-barrier`: confirm that writes to standby volumes are safe (`standby.barrier_server`).
- `alert-sender`: make an outbound network call for the alerts agent (`alerts.sender`).
"""

from __future__ import annotations

import json
import pkgutil
import sys

MIN_PYTHON = (3, 10)
AGENTS = (
    "worker",
    "orchestrator",
    "release",
    "balancer",
    "router",
    "delivery",
    "metrics",
    "alerts",
    "records",
    "files",
    "backup-manager",
    "backup-server",
    "backup-scheduler",
)
USAGE = f"usage: nexus-agents.pyz {'|'.join(AGENTS)} SETTINGS.json, or --version"


def version() -> str:
    """Return the toolkit version and the source digest, which are written when the archive is built."""
    return (pkgutil.get_data(__package__, "VERSION") or b"unbuilt").decode().strip()


def main(argv: list[str]) -> int:
    """Run the agent or subcommand that `argv` names, and return its exit code."""
    if sys.version_info < MIN_PYTHON:
        print(f"Python {'.'.join(map(str, sys.version_info[:3]))} is too old: 3.10 or newer is required", file=sys.stderr)
        return 1
    if argv == ["--version"]:
        print(f"nexus-agents {version()}")
        return 0
    if argv[:1] in (["exec"], ["run"]) and len(argv) > 4:
        from .worker import exec_command

        return exec_command.main(argv)
    if argv[:1] == ["assets"] and len(argv) == 4:
        from .worker.files import assets

        return assets.main(argv[1:])
    if argv[:1] == ["pull"] and len(argv) == 3:
        from .worker.images import standby_pull

        return standby_pull.main(argv[1:])
    if argv == ["grant"]:
        from .delivery import grants

        return grants.main()
    if argv == ["fetch"]:
        from .delivery import fetch

        return fetch.main()
    if argv == ["share"]:
        from .delivery import shared_image

        return shared_image.main()
    if argv == ["serve-peer"]:
        from .delivery import peer_server

        return peer_server.main()
    if argv[:1] == ["failure-log"] and len(argv) == 3:
        from .worker.health import failure_log

        return failure_log.main(argv[1:])
    if argv[:1] == ["secret-owner"] and len(argv) == 4:
        from .worker.files import secret_owner

        return secret_owner.main(argv[1:])
    if argv[:1] == ["volume-owner"] and len(argv) == 5:
        from .worker.volumes import owner

        return owner.main(argv[1:])
    if argv[:1] == ["check-paths"]:
        from .worker.volumes import host_paths

        return host_paths.main(argv[1:])
    if argv[:1] == ["bad-release"] and len(argv) == 7:
        from .chaos import bad_release

        return bad_release.main(argv[1:])
    if argv[:1] == ["backups"] and len(argv) > 2:
        if argv[1] == "run" and len(argv) == 3:
            from .backups.settings import restart_with_limits

            restart_with_limits(*argv[1:])
        from .backups import main as backups_main

        return backups_main.main(argv[1:])
    if argv[:1] == ["backup-directory"] and len(argv) == 4:
        from .backups import directory

        return directory.main(argv[1:])
    if argv[:1] == ["dump"] and len(argv) > 3:
        from .backups import dump

        return dump.main(argv[1:])
    if argv[:1] == ["staging"] and len(argv) > 1:
        from .backups import staging

        return staging.main(argv[1:])
    if argv == ["alert-sender"]:
        from .alerts import sender

        return sender.main()
    if argv[:1] == ["standby"] and len(argv) > 2:
        from .standby import main as standby_main

        return standby_main.main(argv[1:])
    if argv == ["receive-standby"]:
        from .standby import receiver

        return receiver.main()
    if argv == ["standby-barrier"]:
        from .standby import barrier_server

        return barrier_server.main()
    is_standby_agent = len(argv) == 3 and argv[0] in ("standby-agent", "standby-lease")
    if not is_standby_agent and (len(argv) != 2 or argv[0] not in AGENTS):
        print(USAGE, file=sys.stderr)
        return 2
    from .common.notify import read_token
    from .common.runtime import exit_on_thread_failure

    exit_on_thread_failure()

    with open(argv[1], encoding="utf-8") as file:
        settings = json.load(file)
    token = read_token(settings["token"])
    if is_standby_agent:
        from .standby import agent as standby_agent
        from .standby import lease

        return (lease.main if argv[0] == "standby-lease" else standby_agent.main)(argv[2], settings, token)
    if argv[0] == "worker":
        from .worker import agent

        return agent.main(settings, token)
    if argv[0] == "balancer":
        from .balancer import agent as balancer_agent

        return balancer_agent.main(settings, token)
    if argv[0] == "router":
        from .router import agent as router_agent

        return router_agent.main(settings, token)
    if argv[0] == "delivery":
        from .delivery import agent as delivery_agent

        return delivery_agent.main(settings, token)
    if argv[0] == "alerts":
        from .alerts import agent as alerts_agent

        return alerts_agent.main(settings, token)
    if argv[0] == "backup-manager":
        from .backups.manager import agent as backup_manager

        return backup_manager.main(settings, token)
    if argv[0] == "files":
        from .files import server as file_server

        return file_server.main(settings, token)
    if argv[0] == "backup-server":
        from .backups import server

        return server.main(settings, token)
    if argv[0] == "records":
        from .records import agent as records_agent

        return records_agent.main(settings, token)
    if argv[0] == "backup-scheduler":
        from .backups import scheduler

        return scheduler.main(settings, token)
    if argv[0] == "metrics":
        from .metrics import agent as metrics_agent

        return metrics_agent.main({"version": version(), **settings}, token)
    if argv[0] == "release":
        from .orchestrator.election import unlock

        return unlock.main(settings, token)
    from .orchestrator import agent as orchestrator_agent

    return orchestrator_agent.main(settings, token)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
