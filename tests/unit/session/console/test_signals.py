"""Signal handling: an interrupted command cleans up."""

from __future__ import annotations

import signal
from types import SimpleNamespace

import pytest
from invoke.context import Context
from invoke.exceptions import Exit

from fabfile.session.console import signals
from fabfile.session.console.command import command
from fabfile.session.console.output import confirm
from fabfile.session.console.signals import TerminationInterrupt, defer_signals, raise_on_termination


def test_signal_raises_once_and_handlers_are_restored() -> None:
    """Later signals must not interrupt the cleanup."""
    before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGHUP)

    def signal_repeatedly() -> None:
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGHUP)

    with pytest.raises(TerminationInterrupt) as raised, raise_on_termination():
        signal_repeatedly()
    assert raised.value.code == 143
    assert (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGHUP)) == before


def test_an_ignored_signal_stays_ignored() -> None:
    """`nohup inv deploy` must outlive its terminal."""
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with raise_on_termination():
            signal.raise_signal(signal.SIGHUP)
    finally:
        signal.signal(signal.SIGHUP, before)


def test_deferred_signal_is_raised_after_the_block() -> None:
    steps = []

    def interrupted() -> None:
        with defer_signals():
            signal.raise_signal(signal.SIGTERM)
            steps.append(1)
        steps.append(2)

    with pytest.raises(TerminationInterrupt), raise_on_termination():
        interrupted()
    assert steps == [1]


def test_ctrl_c_interrupts_again_after_one_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator can still abort a cleanup that hangs."""

    def interrupts(at: float) -> bool:
        monkeypatch.setattr(signals, "time", SimpleNamespace(monotonic=lambda: at))
        try:
            signal.raise_signal(signal.SIGINT)
        except KeyboardInterrupt:
            return True
        return False

    with signals.raise_on_ctrl_c():
        assert [at for at in (0.0, 0.2, 0.99, 1.0, 1.5) if interrupts(at)] == [0.0, 1.0]


@pytest.mark.parametrize("changes", [True, False])
def test_interrupted_command_has_a_hint_only_after_starting_a_change(
    changes: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    def body(c: Context) -> None:
        confirm("Change?", yes=True, recorded=changes)
        raise TerminationInterrupt(signal.SIGTERM)

    with pytest.raises(Exit):
        command(interrupt_hint="resume it")(body)(Context())
    hint = ": resume it" if changes else ""
    assert capsys.readouterr().err == f"terminated (SIGTERM){hint}\n"
