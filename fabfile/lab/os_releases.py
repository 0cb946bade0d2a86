"""Select the Debian release of the nodes and an apt mirror that has it."""

from __future__ import annotations

import re
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from ..common.errors import InputError, NexusError
from ..common.formatting import quote_value

SUITES: Mapping[str, str] = {"12": "bookworm", "13": "trixie"}
DEFAULT_RELEASE = "12"  # on every workstation, whatever it runs itself
_HEADER_BYTES = 4096  # enough for the fields of an InRelease file, which precede the checksums


class NoMirrorError(NexusError):
    """None of this machine's apt mirrors has the release."""


@dataclass(frozen=True, slots=True)
class OsReleases:
    """The release of the six regular nodes and that of the spare. Each is a key of SUITES."""

    nodes: str = DEFAULT_RELEASE
    spare: str = DEFAULT_RELEASE


def validate_os_release(option: str, text: str) -> str:
    """Return the option's value, which may be empty. Raises InputError if the lab cannot build that release."""
    if text and text not in SUITES:
        raise InputError([f"{option} {quote_value(text)}: must be one of {', '.join(SUITES)}"])
    return text


def select_os_releases(nodes: str, spare: str, current: OsReleases | None) -> OsReleases:
    """Resolve the values of --debian and --spare-debian. An omitted option keeps the release of the `current` lab."""
    previous = current or OsReleases()
    return OsReleases(nodes or previous.nodes, spare or nodes or previous.spare)


def apt_source_line(release: str, sites: Sequence[str], read: Callable[[str], str] | None = None) -> str:
    """Return the apt source line for the first mirror that has the release.

    Args:
        read: Returns the text at a URL or raises OSError. Defaults to an HTTP request.

    Raises:
        NoMirrorError: No mirror has the release. The message lists each mirror's response.
    """
    suite, failures = SUITES[release], []
    for site in sites:
        try:
            text = (read or _fetch_header)(f"{site}/dists/{suite}/InRelease")
        except (OSError, ValueError) as error:
            failures.append(f"{urlsplit(site).hostname}: {error}")
            continue
        if is_suite(text, suite):
            return f"deb {site} {suite} main"
        failures.append(f"{urlsplit(site).hostname}: its {suite} suite is not from Debian")
    problem = f"no apt mirror of this machine has Debian {release} ({suite})"
    raise NoMirrorError(
        f"{problem}: {'; '.join(failures) or 'none is configured'}",
        "omit --debian and --spare-debian; the lab works without them",
    )


def is_suite(text: str, suite: str) -> bool:
    """Return whether an InRelease file belongs to Debian's suite. Other archives use the same directory names."""
    fields = dict(re.findall(r"^(Origin|Codename): (.*?)\s*$", text, re.M))
    return fields == {"Origin": "Debian", "Codename": suite}


def _fetch_header(url: str) -> str:
    with urllib.request.urlopen(url, timeout=20) as response:  # noqa: S310 - http(s) only, see parse_sites
        return str(response.read(_HEADER_BYTES).decode("utf-8", "replace"))
