"""The entry point of `inv` and `nexus`."""

import gc
import signal
import sys

# Allocations between garbage collections (default: 700). A deploy's imports create about 155,000 objects and no garbage.
_COLLECTION_THRESHOLD = 300_000
_OWN_PACKAGES = (f"{__name__.partition('.')[0]}.", "nexus_agents.")
# Invoke imports the first for its MockContext, and py-consul the second for a client that `Consul` replaces.
_UNUSED_LIBRARIES = ("unittest.mock", "requests")


def main(name: str = "nexus") -> None:
    """Run the program. Outside a command there is nothing to clean up, so Ctrl-C exits at once without a traceback."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # background jobs ignore SIGINT; leave that as is
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    gc.set_threshold(_COLLECTION_THRESHOLD)
    # A command uses few of the modules that it could reach. Libraries import as usual, because some rely on the order.
    sys.set_lazy_imports_filter(
        lambda importer, name, *_: name in _UNUSED_LIBRARIES or (importer or "").startswith(_OWN_PACKAGES)
    )
    sys.set_lazy_imports("all")
    from . import program  # noqa: PLC0415  the settings above must apply during the import

    try:
        program.main(name)
    finally:
        gc.freeze()  # at exit, Python would spend about 0.3 s on freeing every module's objects


if __name__ == "__main__":
    main()
