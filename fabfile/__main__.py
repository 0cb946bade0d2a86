"""The script that a checkout's `./inv` runs. Unlike tasks.py, it imports only the task that is called."""

import os
import sys
from importlib import import_module

_CHECKOUT, _PACKAGE = os.path.split(os.path.dirname(os.path.realpath(__file__)))

# The checkout must not stay on sys.path: it may also hold hosts.yml, and a random.py there would shadow a library.
sys.path.insert(0, _CHECKOUT)
import_module(_PACKAGE)
del sys.path[0]

if __name__ == "__main__":
    import_module(".cli.start", _PACKAGE).main("inv")
