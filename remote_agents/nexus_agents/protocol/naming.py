"""Name services and their instances in Consul's catalog, systemd and Docker."""

# Names in Consul's catalog.
ORCHESTRATOR_SERVICE = "nexus-orchestrator"
ORCHESTRATOR_CHECK = f"service:{ORCHESTRATOR_SERVICE}"
CATALOG_NODE = "nexus.instances"  # an external node that lists the instances; no host can have this name
RELEASE_UNIT_PREFIX = "nexus-release-"
SERVICES_SLICE = "nexus.slice"  # the systemd slice of all instances
BACKUPS_SLICE = "nexus_backups.slice"  # a hyphen would nest it in SERVICES_SLICE, under that slice's memory limit
INSTANCE_PREFIX = "nexus-svc-"


def instance_name(service: str, slot: int) -> str:
    """Return the name that identifies an instance on its host: `web` for slot 1, then `web.2`, `web.3` and so on."""
    return service if slot == 1 else f"{service}.{slot}"


def instance_place(host: str, slot: int) -> str:
    """Return the name of an instance among those of its service, for the operator: `w1` for slot 1, then `w1/2`."""
    return host if slot == 1 else f"{host}/{slot}"


def service_of(instance: str) -> str:
    """Return the service of an instance or a one-off run. A service's name contains no dot."""
    return instance.partition(".")[0]


def slot_of(instance: str) -> int:
    """Return the slot in an instance's name, or 1 if it has none."""
    suffix = instance.partition(".")[2]
    return int(suffix) if suffix.isdecimal() else 1


def release_unit(service: str) -> str:
    """Return the name of the systemd unit that runs a service's release command."""
    return f"{RELEASE_UNIT_PREFIX}{service}.service"


def instance_id(instance: str) -> str:
    """Return the name of an instance's container and state directory."""
    return INSTANCE_PREFIX + instance


def unit_name(instance: str) -> str:
    """Return an instance's systemd unit."""
    return f"{instance_id(instance)}.service"


def service_units(name: str) -> list[str]:
    """Return the units that run a service's instances and its release commands.

    journalctl expands a pattern only when it starts. The first slots are listed by name, so that `--follow` includes
    instances that start later.
    """
    instances = [*(instance_name(name, slot) for slot in range(1, 10)), f"{name}.[1-9][0-9]*"]
    return [*map(unit_name, instances), release_unit(name)]
