"""Summarize the applications of a cluster."""

from __future__ import annotations

from dataclasses import dataclass

from nexus_agents.protocol.application_record import ApplicationRecord

from ...common.formatting import format_local_time, join_truncated, sanitize_line
from ...config.model.application import ApplicationState
from ...health.postgres.status import database_problems
from ...health.services import ServicesHealth

COLUMNS = ("application", "services", "domains", "commit", "deployed")
_MAX_LISTED_DOMAINS = 1


@dataclass(frozen=True, slots=True)
class ApplicationSummary:
    """An application, with the names of its services that are not ready."""

    state: ApplicationState
    services: tuple[str, ...]  # without the members of databases
    not_ready: tuple[str, ...]

    @classmethod
    def of(cls, state: ApplicationState, health: ServicesHealth) -> ApplicationSummary:
        ready = {service.name for service in health.services if service.is_converged}
        ready -= {problem.values["name"] for problem in database_problems(health)}
        names = state.service_names - {name for name, spec in state.specs.items() if spec.is_member}
        return cls(state, tuple(sorted(names)), tuple(sorted(names - ready)))

    @property
    def domains(self) -> list[str]:
        return list(dict.fromkeys(route.domain for route in self.state.routes))

    def row(self) -> list[str]:
        """Return the cells for `COLUMNS`."""
        record, total = self.state.record or ApplicationRecord(), len(self.services)
        cells = (
            self.state.name,
            f"{total - len(self.not_ready)}/{total}" if total else "removed",
            join_truncated(self.domains, _MAX_LISTED_DOMAINS),
            record.commit.label if record.commit else "",
            format_local_time(record.at, "%Y-%m-%d %H:%M") if record.at else "",
        )
        return [sanitize_line(cell) or "-" for cell in cells]

    def json(self) -> dict[str, object]:
        """Return the record for `--json`. `deployed_at` is in Unix seconds."""
        record = self.state.record or ApplicationRecord()
        return {
            "name": self.state.name,
            "environment": record.environment or None,
            "services": list(self.services),
            "not_ready": list(self.not_ready),
            "domains": self.domains,
            "volumes": list(self.state.volumes),
            "commit": record.commit.id if record.commit else None,
            "dirty": bool(record.commit and record.commit.is_dirty),
            "deployed_at": record.at or None,
            "deployed_by": record.operator or None,
        }
