"""Tests for the output of image builds."""

from __future__ import annotations

from fabfile.session.artifacts.docker import failure_excerpt, printable_line


def test_only_colors_and_known_secrets_are_removed() -> None:
    line = "\x1b[91msecret NPM_TOKEN: not found, tried hunter2\x1b[0m"
    assert printable_line(line, {"KEY": "hunter2"}) == "secret NPM_TOKEN: not found, tried <KEY>"


def test_progress_bar_leaves_its_last_state() -> None:
    assert printable_line("\x1b[?25l10%\r\x1b[2K\x1b]8;;link\x07100%\x1b(B\r", {}) == "100%"


def test_excerpt_has_the_failed_step_and_a_short_tail() -> None:
    output = ["Step 1/2 : FROM x", " ---> 0a", "Step 2/2 : RUN make", *["noise"] * 50, "", f"{'x' * 900} code: 2"]
    first, *rest = failure_excerpt(output)
    assert (first, len(rest), len(rest[-1]), rest[-1][-7:]) == ("Step 2/2 : RUN make", 12, 150, "code: 2")


def test_excerpt_does_not_repeat_what_buildkit_summarizes() -> None:
    summary = [" > [2/2] RUN make:", "0.1 no rule"]
    output = ["#5 0.1 no rule", "------", *summary, "------", "Dockerfile:2", "   1 |     FROM x", "   2 | >>> RUN make"]
    assert failure_excerpt([*output, "ERROR: failed"]) == [*summary, "ERROR: failed"]
