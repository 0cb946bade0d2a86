"""Show data risks, and require the operator to accept each one by its ID."""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from contextlib import redirect_stdout

from ...common.errors import InputError, RefusedError
from ...common.formatting import pluralize, quote_value
from ...common.refusals import Refusal
from ...session.console.options import parse_comma_list
from ...session.console.output import print_colored, prompt_for_name, substitute_program_name
from .risks import DataRisk, RiskKind


def show_risks(risks: Sequence[DataRisk]) -> None:
    """Print the data risks to stdout, if there are any. Call this at the end of a plan, so that they stay on the screen."""
    lines = []
    for risk in risks:
        lines += [f"  ! {risk.id}", f"      {risk.message}"]
        if risk.hint:  # print the hint's command or setting on a separate line, so that it is easy to copy
            advice, _, code = substitute_program_name(risk.hint).partition(": ")
            lines += [f"      hint: {advice}:", f"        {code}"] if code else [f"      hint: {advice}"]
    if lines:
        print_colored(["data risks (each must be accepted by its ID)", *lines, ""], wrap=True)


def may_not_occur(risk_id: str) -> bool:
    """Return whether `--accept-risk` may name this ID even if the change has no such risk.

    These risks result from a failed scan or listing, which may succeed in the next run.
    """
    return risk_id.partition(":")[0] in (RiskKind.UNSCANNED.value, RiskKind.UNREADABLE.value)


def accept_risks(risks: Sequence[DataRisk], named: Collection[str] | None, *, yes: bool) -> None:
    """Require the operator to accept every risk by its ID, in `--accept-risk` or at a prompt.

    Args:
        named: The IDs in `--accept-risk`. None if the command does not allow any risk to be accepted.
        yes: The value of `--yes`, which disables the prompts and accepts nothing.

    Raises:
        InputError: An ID matches no risk. This prevents a script from accepting future risks in advance.
            See `may_not_occur` for the exceptions.
        RefusedError: A risk was not accepted.
    """
    ids = [risk.id for risk in risks]
    if unknown := [name for name in named or () if name not in ids and not may_not_occur(name)]:
        hint = f"its data risks are: {', '.join(ids)}" if ids else "it has no data risks; omit the option"
        raise InputError([f"--accept-risk {quote_value(name)}: not a risk of this change" for name in unknown], hint)
    if not (pending := [risk for risk in risks if risk.id not in (named or ())]):
        return
    if named is None:
        raise risk_refusal(pending, "this command accepts no data risks; make that change with inv deploy, or undo it")
    if yes or not sys.stdin.isatty():
        raise risk_refusal(pending, f"nothing was changed; if this is intended, add --accept-risk {','.join(ids)}")
    for risk in pending:
        prompt_for_name("Accept this data risk?", risk.id, yes=False)


def review_risks(
    risks: Sequence[DataRisk], accept_risk: str, *, yes: bool, json: bool = False, dry_run: bool = False
) -> str:
    """Show the risks, require the operator to accept them, and return the suffix from `describe_accepted`.

    `accept_risk`, `yes`, `json` and `dry_run` are the command's options. With `json`, the risks are printed to stderr.
    With `dry_run`, they are only shown. Raises the same errors as `accept_risks`.
    """
    with redirect_stdout(sys.stderr if json else sys.stdout):
        show_risks(risks)
    if not dry_run:
        accept_risks(risks, parse_comma_list("--accept-risk", accept_risk), yes=yes)
    return describe_accepted(risks)


def describe_accepted(risks: Sequence[DataRisk]) -> str:
    """Return a suffix that lists the accepted risks in a confirmation prompt, so that the audit log records them."""
    return f", accepting {', '.join(risk.id for risk in risks)}" if risks else ""


def risk_refusal(risks: Sequence[DataRisk], hint: str) -> RefusedError:
    """Return the error for risks that the operator has not accepted."""
    lines = (f"{pluralize(len(risks), 'data risk')} not accepted", *(f"  {risk.id}: {risk.message}" for risk in risks))
    return RefusedError(Refusal.DATA_AT_RISK, "\n".join(lines), hint)
