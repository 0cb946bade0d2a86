"""Revert an edit of a project file if the deploy that follows it fails."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from invoke.exceptions import Exit

from ..common.errors import NexusError
from ..session.console.output import print_errors, print_message
from ..session.console.signals import defer_signals
from ..session.workspace.editing import FileEdit, undo_edit


@contextmanager
def revert_on_failure(
    apply_edit: Callable[[], FileEdit], reason_to_keep: Callable[[], str] = lambda: ""
) -> Iterator[FileEdit]:
    """Apply an edit, and revert it if the block ends with an error, Ctrl-C, SIGTERM or SIGHUP.

    `Exit` does not revert the edit: it means that the change was deployed and the cluster has not converged yet.

    Args:
        apply_edit: Makes the edit.
        reason_to_keep: Called before reverting. If it returns a message, the message is printed and the edit stays.
    """
    applied: list[FileEdit] = []
    try:
        with defer_signals():
            applied.append(apply_edit())
        yield applied[0]
    except Exit:
        raise
    except BaseException:
        if applied and (reason := reason_to_keep()):
            print_message(reason)
        else:
            for edit in applied:
                _revert(edit)
        raise


def _revert(edit: FileEdit) -> None:
    result: NexusError | bool
    with defer_signals():
        try:
            result = undo_edit(edit)
        except NexusError as error:
            result = error
    if isinstance(result, NexusError):
        print_errors(result)
    else:
        print_message(f"{edit.path.name} was restored" + ("" if result else ", except for changes made by others since"))
