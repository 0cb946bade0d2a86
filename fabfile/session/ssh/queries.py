"""Query the systemd units and the clock of a host."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable

from ...common.errors import InputError, MultipleErrors, parsing_host_data
from ...common.formatting import quote_value
from ...config.yaml.schema import did_you_mean
from ..facts.diagnostics import ClockOffset
from ..facts.model import UnitFact
from .errors import checked
from .fleet import for_each_host
from .remote import Remote

# Seconds to wait for systemctl to start or restart a unit. Must exceed TimeoutStartSec (300) plus the time to stop it.
UNIT_START_TIMEOUT = 420.0
_SERVICE_SUFFIX = ".service"


def query_unit(remote: Remote, unit: str) -> tuple[str, UnitFact]:
    """Return the unit's full name and state. A unit that does not exist has the state `absent`."""
    argv = ["systemctl", "show", "--property=Id,LoadState,ActiveState,SubState", "--", unit]
    result = checked(remote.host, remote.run(argv, repeat=True))
    values = dict(line.partition("=")[::2] for line in result.stdout.decode("utf-8", "replace").splitlines())
    with parsing_host_data(remote.host.name, f"the systemd status of {quote_value(unit)}"):
        return values["Id"], UnitFact(values["LoadState"], values["ActiveState"], values["SubState"], enabled=False)


def find_unit(remotes: Iterable[Remote], unit: str) -> tuple[str, dict[str, UnitFact]]:
    """Return the unit's full name, and its state on each host that has it.

    Raises:
        InputError: `unit` is a pattern, or no host has it. The message suggests a similar name.
        MultipleErrors: A host could not be queried.
    """
    remotes = list(remotes)
    if any(character in unit for character in "*?["):
        raise InputError([f"--unit {quote_value(unit)}: must not be a pattern"], "specify a single unit")
    results, errors = for_each_host(remotes, lambda remote: query_unit(remote, unit))
    if errors:
        raise MultipleErrors(errors)
    present = {host: (name, fact) for host, (name, fact) in results.items() if fact.state != "absent"}
    if not present:
        known, _ = for_each_host(remotes, _list_unit_names)
        suggestion = did_you_mean(unit.removesuffix(_SERVICE_SUFFIX), sorted(set().union(*known.values())))
        hosts = remotes[0].host.name if len(remotes) == 1 else f"any of the {len(remotes)} hosts"
        raise InputError(
            [f"--unit {quote_value(unit)}: not found on {hosts}" + (f"; {suggestion}" if suggestion else "")],
            f"inv host.exec {remotes[0].host.name} -- systemctl list-units --type service",
        )
    return next(iter(present.values()))[0], {host: fact for host, (_, fact) in present.items()}


def _list_unit_names(remote: Remote) -> set[str]:
    """Return the names of all units, loaded or not, without the `.service` suffix."""
    verbs = (["list-units", "--all", "--plain", "--full"], ["list-unit-files"])
    outputs = [remote.run(["systemctl", *verb, "--no-legend", "--no-pager"], repeat=True).stdout for verb in verbs]
    lines = b"\n".join(outputs).decode("utf-8", "replace").splitlines()
    return {columns[0].removesuffix(_SERVICE_SUFFIX) for line in lines if (columns := line.split())}


def parse_clock_offset(output: str, sent_at: float, received_at: float) -> ClockOffset | None:
    """Compute the offset of a host's clock from this machine's. Returns None if `output` is not a timestamp.

    Args:
        output: The output of `date +%s.%N` on the host.
        sent_at: The local Unix time before the command.
        received_at: The local Unix time after the command.
    """
    if not re.fullmatch(r"[0-9]{1,11}\.[0-9]{1,9}", output):
        return None
    return ClockOffset(float(output) - (sent_at + received_at) / 2, (received_at - sent_at) / 2)


def measure_clock_offset(remote: Remote) -> ClockOffset | None:
    """Measure the clock offset with a separate, fast command. Raises HostError if the connection fails."""
    sent_at = time.time()
    output = remote.run(["date", "+%s.%N"], timeout=10).stdout
    return parse_clock_offset(output.decode("ascii", "replace").strip(), sent_at, time.time())
