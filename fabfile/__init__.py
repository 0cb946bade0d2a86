"""The operator's side of Nexus Ops, and the entry point for Fabric's `fab` command."""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from os.path import dirname, isdir, join, realpath

_CHECKOUT = dirname(dirname(realpath(__file__)))
_REMOTE_AGENTS = join(_CHECKOUT, "remote_agents")
_PARENTS = {"nexus_agents": _REMOTE_AGENTS, "tests": _CHECKOUT}  # package -> the directory that contains it


class _CheckoutFinder:
    """Finds the other packages of a checkout without adding to sys.path, where files beside hosts.yml could shadow modules.

    The wheel installs `nexus_agents` as an ordinary top-level package, and does not contain `tests`.
    """

    @staticmethod
    def find_spec(name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name in _PARENTS and isdir(join(_PARENTS[name], name)):
            return PathFinder.find_spec(name, [_PARENTS[name]])
        return None


if isdir(join(_REMOTE_AGENTS, "nexus_agents")):
    sys.meta_path.insert(0, _CheckoutFinder)


def __getattr__(name: str) -> object:
    """Build the command table on first use, so that importing a single module stays fast."""
    if name in ("ns", "namespace"):
        from .cli.namespace import namespace  # noqa: PLC0415  loads commands on demand

        return namespace()
    raise AttributeError(name)
