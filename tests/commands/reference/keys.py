"""Render the reference of hosts.yml and services.yml, with one section per key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from fabfile.config.reference import ReferenceRow, inventory_rows, service_rows
from fabfile.config.services.environments import ENVIRONMENTS_KEY
from fabfile.config.services.keys.application import APPLICATION_KEYS
from fabfile.config.services.keys.network import DECLARED_NETWORKS_KEY, NETWORK_OPTION_KEYS
from fabfile.config.services.keys.table import SERVICE_KEYS
from tests.commands.reference.markup import code, facts, link, page, paragraph, sentence

_HOSTS_EXAMPLE = """\
# hosts.yml
cluster: prod
defaults: {user: root}
hosts:
  a: {ssh: 203.0.113.1, roles: [manager, worker, loadbalancer]}
  b: {ssh: 203.0.113.2, roles: [manager, worker]}
  c: {ssh: 203.0.113.3, roles: [manager, worker]}"""
_SERVICES_EXAMPLE = """\
# services.yml
services:
  web:
    image: ghcr.io/example/web:1.4
    port: 8080
    check: /health
    replicas: 2
    domain: www.example.org"""
# Each key of a service belongs to one group. A key that is not listed goes into the last one.
_SERVICE_GROUPS = {
    "Program": "command image args entrypoint source build local pull static assets schedule",
    "Configuration": "env env_file secrets secret_files files user working_dir",
    "Health and scaling": "check replicas labels memory cpu pids_limit ulimits slo",
    "Rollouts": "update auto_revert depends_on release release_timeout release_image release_target drain_timeout "
    "stop_timeout",
    "Storage": "volumes backup restore",
    "Networking": "port target_port ports publish networks network aliases hostname",
    "HTTP routing": "domain path routes scheme headers timeout redirect strip max_body compress sticky allow_from "
    "basic_auth forward_auth tls share maintenance",
    "Advanced options": "",
}
_EFFECTS = {"yes": "instances are replaced", "no": "instances are not replaced", "": ""}


def hosts_page() -> str:
    blocks = [
        "`hosts.yml` lists the hosts and the settings of the cluster. [`nexus init`](../guides/init.md) creates it.",
        code("yaml", [_HOSTS_EXAMPLE]),
        *_usage("host", "reference.yml"),
        *_sections(inventory_rows(), level=2),
    ]
    return page("hosts.yml", "fabfile/config/inventory/", blocks)


def services_page() -> str:
    return page("services.yml", "fabfile/config/services/keys/", _services())


def _services() -> Iterator[str]:
    name, *rows = service_rows()
    yield "`services.yml` describes one application. It belongs next to `hosts.yml`, or names its `cluster`."
    yield code("yaml", [_SERVICES_EXAMPLE])
    yield from _usage("service", "services.yml")
    yield "## Top-level keys"
    yield from _sections((ReferenceRow(f"`{k.name}`", k.doc, k.default, k.display_range) for k in APPLICATION_KEYS), level=3)
    yield "### `services.NAME`"
    yield paragraph("""A service: a mapping of the keys below, or only a command (the short form).
        [Service runtime](service-runtime.md) describes the accepted forms and the environment of an instance.""")
    yield facts({"Name": name.range})
    yield from ("### `networks.NAME`", sentence(DECLARED_NETWORKS_KEY.doc))
    options = (ReferenceRow(f"`networks.NAME.{k.name}`", k.doc, k.default, k.display_range) for k in NETWORK_OPTION_KEYS)
    yield from _sections(options, level=3)
    yield from ("### `environments`", sentence(ENVIRONMENTS_KEY.doc), facts({"Names": ENVIRONMENTS_KEY.range}))
    listed = " ".join(_SERVICE_GROUPS.values()).split()
    for title, names in _SERVICE_GROUPS.items():
        yield f"## {title}"
        for key in names.split() or [key.name for key in SERVICE_KEYS if key.name not in listed]:
            yield from _sections((row for row in rows if row.key.strip("`").split(".")[0] == key), level=3)


def _usage(noun: str, example: str) -> Iterator[str]:
    yield paragraph(f"""The [annotated example](../examples/{example}) shows the keys in use, and `nexus {noun}.keys` lists
        them in the terminal. Quote strings that YAML would read as another type, such as `"no"`.""")
    yield paragraph(f"""For completion in an editor, save the [JSON Schema](../schema/{noun}s.schema.json)
        (`nexus {noun}.keys --schema`) and start the file with `# yaml-language-server: $schema=PATH`.
        `nexus plan` checks more than the schema does.""")


def _sections(rows: Iterable[ReferenceRow], level: int) -> Iterator[str]:
    parent_effect = ""
    for row in rows:
        is_nested, effect = "." in row.key, _EFFECTS[row.replaces]
        if not is_nested:
            parent_effect = effect
        elif effect == parent_effect:
            effect = ""
        depth = level + 1 if is_nested else level
        yield f"{'#' * depth} {row.key}"
        yield paragraph(sentence(row.doc))
        default = {"Required": "yes"} if row.default == "required" else {"Default": row.default}
        requires = {"Requires": _requirements(row)} if row.replaces and "requires" not in row.range else {}
        yield facts({**default, "Values": row.range, **requires, "On change": effect})


def _requirements(row: ReferenceRow) -> str:
    for key in SERVICE_KEYS:
        if row.key == f"`{key.name}`":
            needed = " and ".join(link(name) for name, _ in key.requires)
            return f"{needed} or {link(key.unless)}" if key.unless else needed
    return ""
