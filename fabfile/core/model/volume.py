"""Where a service's data lie: one entry of `volumes` in services.yml."""

from __future__ import annotations

from dataclasses import dataclass

VOLUMES_DIRECTORY = "/var/lib/nexus-volumes"  # on each worker; has one subdirectory per named volume


@dataclass(frozen=True, slots=True)
class Volume:
    """source: a name, or the absolute path of something on the host; target: where the service finds it.

    shared: every worker sees the same data under that name (NFS and the like), mounted by the operator
    """

    source: str
    target: str
    read_only: bool = False
    shared: bool = False

    @property
    def named(self) -> bool:
        return not self.source.startswith("/")

    @property
    def sticky(self) -> bool:
        """Whether the data are on one host only, so that the service has to be there."""
        return self.named and not self.shared
