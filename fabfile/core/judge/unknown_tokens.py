"""Finds Consul ACL tokens that the toolkit did not create.

Tokens are identified by accessor ID, because anyone who can create a token can also choose its description.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ..model.secrets import Secrets
from ..text import visible
from . import acl


@dataclass(frozen=True, slots=True)
class UnknownToken:
    """A token that is not in the vault. `suspicious`: it is a management token, or it imitates the toolkit's tokens."""

    accessor: str
    description: str
    suspicious: bool

    @property
    def label(self) -> str:
        """The accessor and the description, safe to print."""
        return visible(f"{self.accessor} ({self.description[:60]!r})")


def unknown_tokens(listed: Iterable[Mapping[str, Any]], secrets: Secrets, management: str) -> tuple[UnknownToken, ...]:
    """Return the tokens in Consul's list that the vault does not know. `management` is our own token's accessor."""
    known = {management, acl.ANONYMOUS, *secrets.retired, *(token.accessor for token in secrets.tokens.values())}
    return tuple(_describe(token) for token in listed if token["AccessorID"] not in known)


def _describe(token: Mapping[str, Any]) -> UnknownToken:
    description = str(token.get("Description", ""))
    return UnknownToken(str(token["AccessorID"]), description, acl.is_management(token) or description.startswith(acl.MARK))
