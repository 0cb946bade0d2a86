"""Compare an imported Compose file with the output of `docker compose config`."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fabfile.config.model.service import Service, Services
from fabfile.config.services.parser import parse_services
from fabfile.onboarding.importers.convert import convert_files
from fabfile.onboarding.importers.files import open_project_files

Settings = dict[str, Any]


def find_differences(compose: Path, file: Path, variables: Mapping[str, str]) -> dict[str, tuple[Any, Any]]:
    """Return (Compose's value, the imported value) for each `SERVICE.SETTING` that differs.

    The values of secrets are not compared, because the import leaves them to the operator.

    Args:
        compose: The Compose executable. It needs no Docker daemon for this.
        variables: The whole environment of both programs.
    """
    argv = [str(compose), "--file", str(file), "config", "--format", "json"]
    result = subprocess.run(argv, env=variables, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    config = json.loads(result.stdout.replace("$$", "$"))
    files = open_project_files(file.parent)
    text = convert_files({file.name: file.read_text()}, files, variables).text
    services = parse_services(text, Path("services.yml"), files.read, variables)
    imported = {service.name: service for service in services if service.replicas.max or service.is_job}
    differences: dict[str, tuple[Any, Any]] = {
        name: (name in config["services"], name in imported) for name in imported.keys() ^ config["services"].keys()
    }
    config["services"] = {name: service for name, service in config["services"].items() if name in imported}
    for name in config["services"]:
        service = imported[name]
        expected, actual = _compose_settings(name, config), _imported_settings(service, services)
        secrets = {f"env.{variable}" for variable in (*service.secrets, *service.secret_env)}
        for key in (expected.keys() | actual.keys()) - secrets:
            if expected.get(key) != actual.get(key):
                differences[f"{name}.{key}"] = (expected.get(key), actual.get(key))
    return differences


def _compose_settings(name: str, config: Settings) -> Settings:
    services = config["services"]
    service = services[name]
    networks = service.get("networks", {})
    links = [link.partition(":") for other in services.values() for link in other.get("links", ())]
    names = [
        *(name, service.get("container_name"), service.get("hostname")),
        *(alias for settings in networks.values() for alias in (settings or {}).get("aliases", ())),
        *(alias for target, _, alias in links if target == name),
    ]
    kind, *test = service.get("healthcheck", {}).get("test", ["NONE"])
    memory = service.get("mem_limit") or service.get("deploy", {}).get("resources", {}).get("limits", {}).get("memory")
    return {
        **{f"env.{variable}": value for variable, value in service.get("environment", {}).items()},
        **{key: service.get(key) for key in ("user", "working_dir", "hostname")},
        **{key: bool(service.get(key)) for key in ("init", "read_only")},
        **{key: set(service.get(key, ())) for key in ("cap_add", "cap_drop", "dns")},
        "image": None if "build" in service else service["image"],
        "argv": [*(service.get("entrypoint") or ()), *(service.get("command") or ())],
        "check": ["sh", "-c", *test] if kind == "CMD-SHELL" else test,
        "memory": int(memory) >> 20 if memory else None,
        "sysctls": service.get("sysctls", {}),
        "mounts": {mount["target"].rstrip("/") for mount in service.get("volumes", ()) if mount["type"] != "tmpfs"},
        "network": service.get("network_mode", "cluster"),
        "internal": bool(networks) and all(config["networks"][key].get("internal") for key in networks),
        "peers": {other for other in services if networks.keys() & services[other].get("networks", {}).keys()},
        "names": {name.lower() for name in names if name},
        "publish": {
            (port.get("host_ip", "0.0.0.0"), int(port.get("published", 0)), port["target"], port.get("protocol", "tcp"))
            for port in service.get("ports", ())
        },
    }


def _imported_settings(service: Service, services: Services) -> Settings:
    options = service.options
    enabled = [other for other in services if other.replicas.max or other.is_job]
    return {
        **{f"env.{variable}": value for variable, value in service.env.items()},
        **{key: getattr(service, key) for key in ("user", "working_dir", "hostname", "network", "internal")},
        **{key: getattr(options, key) for key in ("init", "read_only", "sysctls")},
        **{key: set(getattr(options, key)) for key in ("cap_add", "cap_drop", "dns")},
        "image": None if service.image_build else service.image,
        "argv": [*options.entrypoint, *(service.command or ())],
        "check": list(service.check.command),
        "memory": service.memory_mb,
        "mounts": {mount.target for mount in (*service.volumes, *service.files)},
        "peers": {other.name for other in enabled if {*other.networks} & {*service.networks}},
        "names": {name for name in (service.name, service.hostname, *service.aliases) if name},
        "publish": {(p.address or "0.0.0.0", p.host, p.container, p.protocol.value) for p in service.ports if p.public},
    }
