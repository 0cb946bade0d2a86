"""Turn the responses that bench.change recorded into its tables and goals."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median

from tests.bench.harness.report import format_number, goal_line, table
from tests.bench.harness.stats import spread
from tests.bench.harness.tools import NEXUS
from tests.support.mixed_load import Response

SLOW_SECONDS = 20  # of the request that is in flight during each deploy of the series
NEIGHBORS = 30  # other applications
NOMAD, WATCHING_NOMAD = "Nomad", "Nomad, 5 s watch"
REPLICAS, START_SECONDS = 12, 3  # of the service whose rollout is timed
NOTES = f"""\
- All tools deploy one instance to the same lab node over SSH. The load is 20 requests per second without retries: GET and
  POST, each on kept and on new connections. Times are medians (min–max) from the start of the command.
- The series deploys a small server that exits immediately on SIGTERM. A POST that takes {SLOW_SECONDS} s starts before each
  deploy. The WebSocket is opened before the series, and checked after all measurements.
- *start-up* is the time that the site reports for loading Django and Wagtail, without cached bytecode. No migration runs.
  *uploaded* is all traffic to the node's SSH port. The broken version has a bad import, and the load continues for 3 s
  after its command.
- Nexus Ops: `inv service.deploy` with `source`, behind its load balancer with TLS. The command watches the new version
  for 5 s from its first healthy instance.
- Finally, {NEIGHBORS} other applications with one service each are deployed, three at a time, while the site is under load.
- Docker Compose: `up --build -d` with `DOCKER_HOST=ssh://…`, the packages in a cached layer, and no proxy. It stops the old
  container first and does not wait for the new one.
- Nomad: `raw_exec` with one canary, `auto_promote` and `auto_revert`, tuned for speed, behind a Caddy that a template
  reloads. Nomad does not upload code, so it gets the best case: only the changed file is sent, without scanning the tree.
  Its `min_healthy_time` is 0 in one column, and 5 s in the other.
"""
FIRST_DEPLOY = "first deploy"
IMAGE_NOTES = f"""\
- Three hosts have all roles, and each runs one replica. Times are medians (min–max) in seconds.
- *delivery* lasts until all three have the image. The registry runs on this machine: `docker push`, and then three parallel
  `docker pull` through open SSH tunnels, as Kamal does.
- The small layer has the site's own code, and the large one its packages. The first deploy uses Docker's build cache.
- *outside the build and the rollout* is the whole command without those two rows. The rollout is the start and the watch.
- Before each unchanged deploy of the image, this machine loses the image and its build cache, like a new CI runner. The
  `source` is the same site, as another application. The two alternate.
- The {REPLICAS} replicas of a small server get a new variable, under 20 requests per second without retries.
"""


@dataclass(frozen=True, slots=True)
class Run:
    """One command under load.

    Attributes:
        started_at: A time.monotonic() value.
        seconds: The duration of the command.
        uploaded: The bytes that the host received over SSH.
    """

    started_at: float
    seconds: float
    uploaded: int
    exit_code: int
    responses: Sequence[Response]

    def _first_new(self) -> Response:
        final = next(r for r in reversed(self.responses) if not r.error)
        return next(r for r in self.responses if not r.error and r.body.split()[0] == final.body.split()[0])

    @property
    def serving_after(self) -> float:
        """The seconds until the first response of the version that served last."""
        return self._first_new().received_at - self.started_at

    @property
    def overhead(self) -> float:
        """`serving_after` without the start-up time, which is the second word of a response."""
        return self.serving_after - float(self._first_new().body.split()[1])


@dataclass(frozen=True, slots=True)
class SiteResult:
    """One tool's runs with the Django site."""

    changed: Sequence[Run]
    unchanged: Sequence[Run]
    broken: Run


@dataclass(frozen=True, slots=True)
class NeighborResult:
    """The seconds of deploys without a change, before and after other applications were added, and the load in between."""

    alone: Sequence[float]
    beside: Sequence[float]
    responses: Sequence[Response]


@dataclass(frozen=True, slots=True)
class ImageRun:
    """The seconds of one deploy and of two of its phases, and those of `docker build` and the registry for such a change."""

    command: float
    delivery: float
    rollout: float
    build: float
    registry: float


def image_section(results: Mapping[str, Sequence[ImageRun]]) -> str:
    """Render the table and the goals of the large image, with one column per kind of change."""
    phases: dict[str, Callable[[ImageRun], float]] = {
        "whole command": lambda run: run.command,
        "build and plan": lambda run: run.command - run.delivery - run.rollout,
        "delivery": lambda run: run.delivery,
        "rollout": lambda run: run.rollout,
        "`docker build` alone": lambda run: run.build,
        "outside the build and the rollout": lambda run: run.command - run.build - run.rollout,
        "registry": lambda run: run.registry,
    }
    rows = [[name, *(_spread([*map(phase, runs)]) for runs in results.values())] for name, phase in phases.items()]
    text = table(("", *results), rows) + "\n"
    for case, runs in results.items():
        limit, ratio = 1.2 if case == FIRST_DEPLOY else 1.5, median(run.delivery / run.registry for run in runs)
        text += goal_line(f"{case}, delivery relative to the registry (at most {limit})", limit, ratio, more_is_better=False)
    return text


def unchanged_section(image: Sequence[float], source: Sequence[float]) -> str:
    """Render the seconds of deploys without a change, and their goal."""
    text = table(("no change", "s"), [["the image, without a build cache", _spread(image)], ["a `source`", _spread(source)]])
    goal = "an unchanged image, relative to an unchanged `source` (at most 1.5)"
    return f"{text}\n{goal_line(goal, 1.5, median(image) / median(source), more_is_better=False)}"


def replicas_section(runs: Sequence[Run]) -> str:
    """Render the seconds of the rollouts of many replicas, and their goal."""
    responses = [response for run in runs for response in run.responses]
    row = [f"{REPLICAS} replicas that take {START_SECONDS} s to start", _spread([run.seconds for run in runs])]
    verdict = "MISSED" if _count_failed(responses) else "met"
    return f"{table(('rollout', 's'), [row])}\n- {verdict}: no failed request during these rollouts: {failures(responses)}\n"


def failures(responses: Sequence[Response]) -> str:
    """Format the number of failed requests: `2 of 1,300`."""
    return f"{_count_failed(responses):,} of {len(responses):,}"


def site_table(results: Mapping[str, SiteResult]) -> str:
    """Render one column per tool."""
    columns = [_site_column(result) for result in results.values()]
    return table(("", *results), [[row, *(column[row] for column in columns)] for row in columns[0]])


def _site_column(result: SiteResult) -> dict[str, str]:
    changed, broken = result.changed, result.broken
    return {
        "one-line change: new version serves, s": _spread([run.serving_after for run in changed]),
        "one-line change: the same without start-up, s": _spread([run.overhead for run in changed]),
        "one-line change: command, s": _spread([run.seconds for run in changed]),
        "one-line change: uploaded, kB": f"{median(run.uploaded for run in changed) / 1e3:,.0f}",
        "one-line change: failed requests": failures([response for run in changed for response in run.responses]),
        "no change: command, s": _spread([run.seconds for run in result.unchanged]),
        "broken version: failed requests": failures(broken.responses),
        "broken version: command": f"exit code {broken.exit_code} after {format_number(broken.seconds)} s",
        "broken version: site afterwards": "down" if broken.responses[-1].error else "up",
    }


def goals(
    results: Mapping[str, SiteResult],
    deploys: int,
    series: Sequence[Response],
    websocket: float | None,
    neighbors: NeighborResult,
) -> str:
    """Render the goals of Nexus Ops. `websocket` is the number of seconds that it stayed open, or None if it was closed."""
    own, nomad = results[NEXUS], results[NOMAD]
    loads = {
        f"in a series of {deploys} deploys": series,
        "during the one-line changes": [response for run in own.changed for response in run.responses],
        "when the new version fails to start": own.broken.responses,
        f"while {NEIGHBORS} other applications are deployed": neighbors.responses,
    }
    lines = [
        f"- {'MISSED' if _count_failed(responses) else 'met'}: no failed request {when}: {failures(responses)}\n"
        for when, responses in loads.items()
    ]
    verdict, state = ("MISSED", "closed") if websocket is None else ("met", f"open after {websocket:.0f} s")
    lines.append(f"- {verdict}: a WebSocket to another service stays open: {state}\n")
    serving, nomad_serving = (median(run.serving_after for run in result.changed) for result in (own, nomad))
    unchanged, nomad_unchanged = (median(run.seconds for run in result.unchanged) for result in (own, nomad))
    returning, nomad_returning = (median(run.seconds for run in results[name].changed) for name in (NEXUS, WATCHING_NOMAD))
    for name, limit, value in (
        ("one-line change, MB uploaded", 1, median(run.uploaded / 1e6 for run in own.changed)),
        ("one-line change until it serves, relative to Nomad", 1, serving / nomad_serving),
        ("one-line change until the command returns, relative to Nomad with a watch", 1, returning / nomad_returning),
        ("no change, relative to Nomad", 2, unchanged / nomad_unchanged),
        (
            f"no change beside {NEIGHBORS} applications, relative to alone",
            1.2,
            median(neighbors.beside) / median(neighbors.alone),
        ),
    ):
        lines.append(goal_line(f"{name} (at most {limit})", limit, value, more_is_better=False))
    return "".join(lines)


def _count_failed(responses: Sequence[Response]) -> int:
    return sum(bool(response.error) for response in responses)


def _spread(values: Sequence[float]) -> str:
    stats = spread(values)
    return f"{format_number(stats.median)} ({format_number(stats.low)}–{format_number(stats.high)})"
