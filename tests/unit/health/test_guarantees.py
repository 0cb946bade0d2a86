"""The table of guarantees and its generated page. tests/sim/test_mutants.py covers its checkers and mutants."""

from __future__ import annotations

from fabfile.chaos.faults.catalog import GAMEDAY_FAULTS
from fabfile.common.resources import RESOURCES_DIR
from fabfile.health.guarantees import GUARANTEES, TRACE_GUARANTEES
from tests.commands.guarantee_docs import render_guarantees


def test_every_guarantee_cites_existing_files_and_drills() -> None:
    assert [entry.id for entry in GUARANTEES.values()] == list(GUARANTEES) == [f"P{n}" for n in range(1, 19)]
    for guarantee in GUARANTEES.values():
        assert all((RESOURCES_DIR / path).is_file() for path in guarantee.checked_by), guarantee
        assert guarantee.drills != ()
        assert set(guarantee.drills) <= GAMEDAY_FAULTS.keys(), guarantee


def test_page_has_section_per_guarantee_and_marks_trace_checks() -> None:
    sections = {section.split()[0].strip(":."): section for section in render_guarantees().split("### ")[1:]}
    assert list(sections) == list(GUARANTEES)
    assert {key for key, section in sections.items() if "verify --history" in section} == set(TRACE_GUARANTEES)
    assert all(GUARANTEES[key].statement in " ".join(section.split()) for key, section in sections.items())
