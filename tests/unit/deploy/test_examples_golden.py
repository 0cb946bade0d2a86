"""Golden-file tests for what each example stores and runs, and for the JSON that scripts read.

If a revision or a unit changes, an upgrade restarts the service. If stored bytes change, older agents may misread them.
`NEXUS_GOLDEN=write` regenerates tests/golden/examples. Review the diff like any other change.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import replace

import pytest

from fabfile.common.resources import RESOURCES_DIR
from fabfile.config.model.backups import with_repositories
from fabfile.config.model.postgres import MEMBERS, RECIPE, Layout
from fabfile.config.model.service import Published, Services
from fabfile.config.services.parser import parse_services
from fabfile.deploy.publish import ApplicationChange, plan_writes
from fabfile.deploy.views import plan_json, plan_lines
from fabfile.health.postgres.status import services_json
from fabfile.observe.dashboard.model.state import DashboardState
from fabfile.session.consul_client.kv import Put
from fabfile.storage.postgres.expand import with_default_backups, with_layouts, with_recipes
from fabfile.storage.postgres.server_scripts import with_server_scripts
from nexus_agents.protocol.codec import encode
from nexus_agents.worker.units.service import render_unit
from tests.support.golden import GOLDEN_DIR, assert_golden_directory
from tests.support.samples import dashboard
from tests.support.samples.cluster import CLUSTER
from tests.support.samples.database_health import database_health
from tests.support.samples.plans import application_plan, deploy_plan
from tests.unit.docs.test_examples import read_sample

EXAMPLES = {
    "demo": "services.yml",
    "reference": "docs/examples/services.yml",
    **{path.parent.name: str(path.relative_to(RESOURCES_DIR)) for path in RESOURCES_DIR.glob("examples/*/services.yml")},
}
LAYOUT = Layout(7, ("all1", "mw1", "w1"))
NOW = 1_800_000_000
DIGEST = "d" * 64  # stands for everything that a deploy builds


def built(name: str) -> Services:
    """Parse an example, and give its images and sources a fixed identity instead of building them."""
    text = (RESOURCES_DIR / EXAMPLES[name]).read_text()
    variables = dict.fromkeys(re.findall(r"\$\{(\w+)(?:\}|:?\?)", text), "1") | {"DOMAIN": "app.example.org"}
    services = parse_services(text, CLUSTER.source.with_name("services.yml"), read_sample, variables)
    databases = {service.name: service.postgres for service in services if service.postgres}
    services = with_recipes(with_default_backups(services, CLUSTER), dict.fromkeys(databases, RECIPE))
    services = with_layouts(services, {name: LAYOUT for name, each in databases.items() if each.members == MEMBERS})
    services = with_server_scripts(services, Published())
    entries = (replace(s, image=f"nexus.local/{s.name}:{DIGEST}") if s.image_build else s for s in services)
    return replace(services, entries=tuple(entries))


def example_files(name: str) -> Iterator[tuple[str, str]]:
    plan = application_plan(built(name))
    change = ApplicationChange(before=plan.before, after=plan.after)
    writes = plan_writes(Published(backups=with_repositories(CLUSTER, None, now=NOW)), {}, change, NOW)
    yield "consul.txt", "".join(f"{w.key} {encode(w.message).decode()}\n" for w in writes if isinstance(w, Put))
    specs = plan.after.specs.values()
    yield "units.txt", "".join(f"===== {spec.name} {spec.revision}\n{render_unit(spec, 'w1')}" for spec in specs)
    yield "plan.txt", "".join(f"{line}\n" for line in plan_lines(deploy_plan(application=plan), diffs=True))
    yield "plan.json", json.dumps(plan_json(deploy_plan(application=plan)), indent=1) + "\n"


@pytest.mark.parametrize("name", sorted(EXAMPLES))
def test_example_matches_golden_files(name: str) -> None:
    assert_golden_directory(GOLDEN_DIR / "examples" / name, dict(example_files(name)))


def status_json(state: DashboardState) -> object:
    assert state.diagnostics
    return replace(state.diagnostics.health, consul=state.consul(state.status_at)).json()


def test_json_output_matches_golden_files() -> None:
    states = (dashboard.six_hosts, dashboard.one_dead, dashboard.no_primary, dashboard.failing_backups)
    outputs = {f"status-{sample.__name__}": status_json(sample(NOW)) for sample in states}
    outputs["service.list-database"] = services_json(database_health())
    texts = {f"{name}.json": json.dumps(output, indent=1) + "\n" for name, output in outputs.items()}
    assert_golden_directory(GOLDEN_DIR / "json", texts)
