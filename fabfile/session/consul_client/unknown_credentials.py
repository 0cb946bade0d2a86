"""Find ACL tokens and auth methods that Nexus Ops did not create.

Tokens are identified by accessor ID, because anyone who can create a token can also choose its description.
An auth method issues a token at each login, so deleting the tokens alone would not lock out its creator.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from ...common.formatting import sanitize_line
from ...config.model.secrets import Secrets
from . import acl_policies


class CredentialKind(Enum):
    """A type of credential. The values are the names in Consul's API paths and `consul acl` commands."""

    TOKEN = "token"
    AUTH_METHOD = "auth-method"


@dataclass(frozen=True, slots=True)
class UnknownCredential:
    """A token that is not in the vault, or an auth method.

    Attributes:
        id: The token's accessor ID or the auth method's name.
        suspicious: It can have management permissions, or it imitates a token managed by Nexus Ops.
    """

    kind: CredentialKind
    id: str
    description: str
    suspicious: bool

    @property
    def label(self) -> str:
        """The kind, ID and description, safe to print."""
        return sanitize_line(f"{self.kind.value} {self.id} ({self.description[:60]!r})")

    @property
    def read_command(self) -> str:
        """The command that shows the details."""
        option = "-id" if self.kind is CredentialKind.TOKEN else "-name"
        return sanitize_line(f"inv consul -- acl {self.kind.value} read {option}={self.id}")


def select_unknown_credentials(
    auth_methods: Iterable[Mapping[str, Any]], tokens: Iterable[Mapping[str, Any]], secrets: Secrets, management: str
) -> tuple[UnknownCredential, ...]:
    """Return the tokens and auth methods that are not in the vault. `management` is the management token's accessor ID."""
    known = {
        management,
        acl_policies.ANONYMOUS_ACCESSOR,
        *secrets.retired,
        *(token.accessor for token in secrets.tokens.values()),
    }
    # Auth methods come last, because deleting one also deletes its tokens.
    return (
        *(_parse_token(token) for token in tokens if token["AccessorID"] not in known),
        *map(_parse_auth_method, auth_methods),
    )


def _parse_token(token: Mapping[str, Any]) -> UnknownCredential:
    description = str(token.get("Description", ""))
    suspicious = acl_policies.is_management(token) or description.startswith(acl_policies.MANAGED_PREFIX)
    return UnknownCredential(CredentialKind.TOKEN, str(token["AccessorID"]), description, suspicious)


def _parse_auth_method(method: Mapping[str, Any]) -> UnknownCredential:
    description = str(method.get("Description", ""))
    return UnknownCredential(CredentialKind.AUTH_METHOD, str(method["Name"]), description, suspicious=True)
