"""The script that a checkout's `./inv` runs. Unlike tasks.py, it imports only the task that is called."""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

_CHECKOUT, _PACKAGE = os.path.split(os.path.dirname(os.path.realpath(__file__)))

# The checkout must never be on sys.path: it may also hold hosts.yml, and a warnings.py there would shadow a library.
_SPEC = PathFinder.find_spec(_PACKAGE, [_CHECKOUT])
assert _SPEC is not None  # noqa: S101
assert _SPEC.loader is not None  # noqa: S101
sys.modules[_PACKAGE] = module_from_spec(_SPEC)
_SPEC.loader.exec_module(sys.modules[_PACKAGE])

if __name__ == "__main__":
    import_module(".cli.start", _PACKAGE).main("inv")
