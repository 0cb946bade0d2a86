"""Settings for all tests: Hypothesis profiles, and a process state that does not depend on how pytest was started."""

from __future__ import annotations

import fcntl
import gc
import os
import signal
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack
from types import FrameType

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from fabfile.session.console.signals import raise_on_ctrl_c
from nexus_agents.worker.files import temporary
from tests.support import platforms

pytest.register_assert_rewrite("tests.support.golden")  # so that a mismatch is shown as a diff

# Deadlines and the too_slow check measure wall-clock time, so they fail on a busy machine.
_UNTIMED = settings(settings.get_profile("default"), deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("repeatable", _UNTIMED, max_examples=25, derandomize=True, database=None)
settings.register_profile("explore", _UNTIMED, max_examples=100, print_blob=True)
settings.load_profile("repeatable")  # --hypothesis-profile is applied after this file is imported

REMOVED_VARIABLES = (
    # Terminal and desktop
    "COLUMNS",
    "LINES",
    "NO_COLOR",
    "FORCE_COLOR",
    "COLORTERM",
    "TTY_COMPATIBLE",
    "TTY_INTERACTIVE",
    "DISPLAY",
    "WAYLAND_DISPLAY",
    # Locale, in addition to LC_*
    "LANGUAGE",
    "PYTHONIOENCODING",
    # The developer's credentials, SSH session and cluster
    "SSH_AUTH_SOCK",
    "SSH_ASKPASS",
    "SSH_CONNECTION",
    "SSH_CLIENT",
    "SUDO_USER",
    "NEXUS_ENV",
    "NEXUS_HOSTS",
    "NEXUS_STATE",
    "NEXUS_VERBOSE",
    "NEXUS_SUDO_PASSWORD_FILE",
    # Changes the operator name in the audit log
    "GITHUB_ACTIONS",
    "GITHUB_ACTOR",
    # Set by Git for hooks. Tests that create a repository would modify this one instead.
    "GIT_DIR",
    "GIT_INDEX_FILE",
    "GIT_WORK_TREE",
    # Without a bytecode cache, each of several hundred subprocesses compiles the whole project.
    "PYTHONDONTWRITEBYTECODE",
)
FIXED_VARIABLES = {"LANG": "C.UTF-8", "TERM": "xterm", "TZ": "UTC"}
LINUX_DIRECTORIES = ("tests/integration/shell/", "tests/e2e/")
RAM_DISK = "/dev/shm"
RAM_DISK_BYTES = 4 << 30  # the tests write about 1 GiB; the rest is a margin for the memory that the tests need


def pytest_cmdline_main(config: pytest.Config) -> None:
    """Put the temporary directories of a parallel run on a RAM disk, and remove them when the run ends.

    The scripts under test create many small files and sync the file system. To inspect the files of a failed test, run
    it without -n.
    """
    if not platforms.IS_LINUX:
        platforms.prepare_macos()
    elif getattr(config.option, "numprocesses", None) and not config.option.basetemp and ram_disk_is_usable():
        directory = tempfile.TemporaryDirectory(prefix="pytest-", dir=RAM_DISK, ignore_cleanup_errors=True)
        config.add_cleanup(directory.cleanup)
        config.option.basetemp = directory.name


def ram_disk_is_usable() -> bool:
    """Return false in a default Docker container, for example, where /dev/shm is small and mounted noexec."""
    if not platforms.IS_LINUX or not os.access(RAM_DISK, os.W_OK):
        return False
    disk = os.statvfs(RAM_DISK)
    return not disk.f_flag & os.ST_NOEXEC and disk.f_bavail * disk.f_frsize >= RAM_DISK_BYTES


@pytest.hookimpl(trylast=True)  # after pytest has chosen the colours of its own output
def pytest_configure() -> None:
    """Normalize the environment and the umask before test modules are imported."""
    for name in list(os.environ):
        if name in REMOVED_VARIABLES or name.startswith(("LC_", "CONSUL_HTTP_")):
            del os.environ[name]
    os.environ.update(FIXED_VARIABLES)
    time.tzset()
    sys.dont_write_bytecode = False
    os.umask(0o022)
    gc.set_threshold(50_000)  # with the default of 700, collecting tests spends much of its time on garbage collection
    if settings().derandomize:
        # Hypothesis mixes literals from all imported project modules into its examples, so they would depend on which
        # tests ran before. Finding the literals also takes several seconds per process. There is no public setting.
        providers.is_local_module_file = lambda _path: False


def pytest_sessionstart(session: pytest.Session) -> None:
    """End the run after SIGTERM or Ctrl-C, with its teardown and its report.

    `timeout` signals the whole process group, and `inv test` then sends SIGINT too. The two count as one interruption.
    """
    if hasattr(session.config, "workerinput"):  # xdist's controller stops its workers
        return
    signal.signal(signal.SIGINT, signal.default_int_handler)
    session.config.add_cleanup((stack := ExitStack()).close)
    stack.enter_context(raise_on_ctrl_c())
    interrupt = signal.getsignal(signal.SIGINT)

    def stop(_number: int, frame: FrameType | None) -> None:
        # A test's cleanup can replace KeyboardInterrupt with its own error, after which pytest would continue.
        session.shouldstop = "by a signal"
        interrupt(signal.SIGINT, frame)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Import each test module in one process at a time, so that the first compiles it and the others load its bytecode.

    All xdist workers collect the same modules in the same order. In a new checkout, each would compile all of them.
    """
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)  # before -m deselects tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark all but the first case of each `slow_variants` test as slow, and skip `linux` tests on other systems."""
    seen = set()
    for item in items:
        if not platforms.IS_LINUX and (item.get_closest_marker("linux") or item.nodeid.startswith(LINUX_DIRECTORIES)):
            item.add_marker(pytest.mark.skip(reason=platforms.SKIP_REASON))
        if item.get_closest_marker("slow_variants") and not item.get_closest_marker("slow"):
            name = item.nodeid.partition("[")[0]
            if name in seen:
                item.add_marker(pytest.mark.slow)
            seen.add(name)


def pytest_collection_finish() -> None:
    """Exclude modules and test items from garbage collection: they live until the end, and scanning them is slow."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _no_temporary_directories(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the worker under test out of this machine's /var/lib, whose content would change the units that it renders."""
    temporary._PARENT = str(tmp_path_factory.getbasetemp() / "missing" / "tmp")


@pytest.fixture(scope="session", autouse=True)
def _default_signals() -> None:
    """Give subprocesses default signal dispositions and an empty signal mask.

    `nohup` ignores SIGHUP, and `&` in a script ignores SIGINT and SIGQUIT. An ignored signal stays ignored across exec,
    whereas a handler is reset to the default. A no-op handler therefore protects pytest without affecting its children.

    This is a fixture so that it does not run in the xdist controller, whose workers must inherit the ignored SIGHUP.
    """
    ignored_by_python = {signal.SIGPIPE, signal.SIGXFSZ}  # subprocess restores these
    for number in signal.valid_signals() - ignored_by_python:
        if signal.getsignal(number) is not signal.SIG_IGN:
            continue
        if number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        elif number in (signal.SIGHUP, signal.SIGQUIT):
            signal.signal(number, lambda *_: None)
        else:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def pytest_make_parametrize_id(val: object, argname: str) -> str | None:
    """Name binary parameters and Unix times after their argument.

    xdist requires all workers to collect the same test IDs, and both can depend on when the module was imported.
    """
    if isinstance(val, float) and 1e9 < val < 1e10:
        return argname
    return argname if isinstance(val, bytes) and (len(val) > 80 or not val.isascii()) else None
