"""Identify the key behind a connection to the gate, and read what it may do on this host."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ..common import runtime
from ..common.consul import Consul, ConsulError, read_prefixes
from ..protocol import keys
from ..protocol.access import DeployKey, KeyList, Offer, Refused, Scope, ServiceScope
from ..protocol.delivery import Artifact, ArtifactKind
from ..protocol.images import full_repository
from ..protocol.view import KvView

_ELECTION_SECONDS, _RETRY_SECONDS = 20.0, 0.25  # the loss of Raft's leader must not fail a deploy


@dataclass(frozen=True, slots=True)
class Caller:
    """A valid key on this host. `grants` has the entries below `keys.KEY_GRANTS`."""

    key: DeployKey
    host: str
    consul: Consul
    grants: KvView

    @property
    def app(self) -> str:
        return self.key.app

    @property
    def scope(self) -> Scope:
        return self.grants.get(keys.KEY_SCOPES.of(self.app)) or Scope()

    @property
    def offer(self) -> Offer:
        return self.grants.get(keys.KEY_OFFERS.of(self.app)) or Offer()

    @property
    def repositories(self) -> list[str]:
        """The repositories of the application's images."""
        return sorted({name for service in self.scope.services.values() for name in service.repositories})

    def service(self, name: str) -> ServiceScope:
        """Return one of the application's services. Raises Refused, without revealing whether another one has it."""
        if name not in self.scope.services:
            raise Refused(f"the deploy key {self.key.name} is only for the services of {self.app}")
        return self.scope.services[name]

    def require_repository(self, image: str) -> None:
        """Raise Refused unless the image is in one of the application's repositories."""
        if full_repository(image) not in self.repositories:
            raise Refused(f"an operator is needed to use an image from another repository in {self.app}")

    def on_this_host(self, artifacts: Iterable[Artifact]) -> list[Artifact]:
        """Return the builds for this host's architecture."""
        host = self.scope.hosts.get(self.host)
        return [artifact for artifact in artifacts if host and artifact.arch in ("", host.architecture)]

    def artifact(self, kind: ArtifactKind, name: str) -> Artifact:
        """Return the application's artifact of this name, with the digest that its content must have. Raises Refused."""
        for artifact in self.on_this_host((*self.scope.artifacts, *self.offer.artifacts)):
            if (artifact.kind, artifact.name) == (kind, name):
                return artifact
        raise Refused(f"no accepted version of {self.app} has this {kind}")


def identify(login: str, host: str, consul: Consul) -> Caller:
    """Return the caller that has this forced command. Raises Refused."""
    values = read_with_keys(consul, keys.KEY_GRANTS)
    return Caller(find_key(values, login), host, consul, values)


def read_with_keys(consul: Consul, *prefixes: str) -> KvView:
    """Read the list of keys and these prefixes. Raises Refused unless a quorum confirms them.

    A host that was down during a removal still has the key in its authorized_keys, so only this list counts.
    """
    deadline = runtime.now() + _ELECTION_SECONDS
    while True:
        try:
            return read_prefixes(consul, keys.DEPLOY_KEYS, *prefixes, consistent=True)
        except ConsulError as error:
            if runtime.now() > deadline:
                message = "this host cannot confirm deploy keys, because Consul has no leader or does not respond"
                raise Refused(message) from error
        runtime.sleep(_RETRY_SECONDS)


def find_key(values: KvView, login: str) -> DeployKey:
    """Return the listed key with this forced command. Raises Refused."""
    for key in (values.get(keys.DEPLOY_KEYS) or KeyList()).keys:
        if key.login == login:
            return key
    raise Refused("this deploy key has been removed")
