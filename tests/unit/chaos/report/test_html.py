"""The HTML drill report: self-contained, free of scripts, with all record text escaped."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from html.parser import HTMLParser

import pytest
from hypothesis import HealthCheck, given, settings

from fabfile.chaos.report.html import MAX_SECTIONS, page_title, render_report
from fabfile.chaos.verdict.record import DrillRecord
from tests.support.samples import drill_records
from tests.support.samples.drill_strategies import SHORT_DURATION, examples, records

URL_ATTRIBUTES = ("src", "href", "xlink:href", "action", "data", "poster", "srcset", "style")
VOID_TAGS = {"meta", "br", "hr", "img", "link", "input"}
SHAPES = {"rect", "line", "path"}
OPTIONAL_END_TAGS = {"tr", "td", "th", "li", "p"}  # HTML allows their end tags to be omitted


class Page(HTMLParser):
    """A parsed HTML page: its tags, attributes, text and unclosed elements."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: Counter[str] = Counter()
        self.attributes: list[tuple[str, str, str]] = []
        self.ids: list[str] = []
        self.chunks: list[str] = []
        self.open: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags[tag] += 1
        self.attributes += [(tag, name, value or "") for name, value in attrs]
        self.ids += [value or "" for name, value in attrs if name == "id"]
        if (
            tag not in VOID_TAGS
            and tag not in OPTIONAL_END_TAGS
            and not (tag in SHAPES and self.get_starttag_text()[-2:] == "/>")
        ):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        if tag not in OPTIONAL_END_TAGS and (tag not in SHAPES or self.open[-1:] == [tag]):
            assert self.open.pop() == tag

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags[tag] += 1
        self.attributes += [(tag, name, value or "") for name, value in attrs]

    def handle_data(self, data: str) -> None:
        self.chunks.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.chunks).split())


def assert_safe_page(page: Page) -> None:
    """Assert that the page has no scripts, event handlers, external resources or unclosed tags."""
    assert not {"script", "iframe", "object", "embed", "link", "img", "form", "base", "foreignobject"} & set(page.tags)
    assert not [a for a in page.attributes if a[1].startswith("on")]
    assert all(value.startswith("#drill-") for _, name, value in page.attributes if name in URL_ATTRIBUTES)
    assert page.open == []
    assert page.tags["style"] == 1


@pytest.mark.parametrize("make", drill_records.ALL_RECORDS, ids=lambda f: f.__name__)
def test_report_is_self_contained_with_strict_csp(make) -> None:
    text = render_report([make()], [make() for make in drill_records.ALL_RECORDS])
    page = Page(text)
    assert_safe_page(page)
    assert ("meta", "content", "default-src 'none'; style-src 'unsafe-inline'") in page.attributes
    assert not [fragment for fragment in ("http://", "https://", "url(", "@import") if fragment in text]
    assert make().verdict in page.text


def test_markup_and_control_characters_are_escaped() -> None:
    text = render_report([drill_records.hostile()], [replace(drill_records.hostile(), started_at=1.0)])
    assert "<script" not in text
    assert "</text><" not in text.replace("</text>\n", "")
    assert not [c for c in text if (c < " " and c != "\n") or c in "\u202e\ud800"]
    assert "</text><script>alert(1)</script>&\"' \\x1b[31m" in Page(text).text
    text.encode()  # raises if a lone surrogate remains


@settings(max_examples=examples(100), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(records(number=SHORT_DURATION, sample=SHORT_DURATION), records())
def test_any_record_renders_well_formed_page(plausible: DrillRecord, extreme: DrillRecord) -> None:
    for runs in ([plausible], [extreme], [plausible, extreme]):
        page = Page(render_report(runs, runs))
        assert_safe_page(page)
        assert "nan" not in " ".join(v for t, _, v in page.attributes if t in SHAPES)


def test_report_shows_verdict_times_guarantee_and_requests() -> None:
    text = Page(render_report([drill_records.passed()])).text
    for expected in (
        "✓ PASS",
        "Recovered after 1.84 s, expected within 10 s.",
        "1.84 s ± 0.5 s",
        "restarted and passing within 10 s",
        "6 of 280",
        "p99",
        "143 ms",
        "kill-service on api on w1",
        "2026-11-23 20:15:04 UTC",
    ):
        assert expected in text


def test_missing_recovery_is_shown_as_not_observed() -> None:
    text = Page(render_report([drill_records.failed()], [replace(drill_records.failed(), started_at=1.0)])).text
    assert "not observed within 30 s" in text
    assert "never recovered" in text  # the timeline's label
    assert "± 0.5 s within 30 s" not in text


def test_run_without_verdict_is_shown_as_not_evaluated() -> None:
    for make in (drill_records.unknown, drill_records.aborted):
        page = Page(render_report([make()], [replace(make(), started_at=1.0)]))
        assert "not evaluated" in page.text
        assert "violated" not in [v for _, n, v in page.attributes if n == "class"]
        assert "never recovered" not in page.text


def test_history_violations_and_force_reason_are_prominent() -> None:
    page = Page(render_report([drill_records.split_brain()])).text
    assert page.index("The leadership history is inconsistent two primaries") < page.index("Overview")
    assert "Forced: the only instance" in Page(render_report([drill_records.failed()])).text


def test_gameday_table_links_to_section_per_drill() -> None:
    runs = [make() for make in drill_records.ALL_RECORDS]
    page = Page(render_report(runs))
    links = [value[1:] for tag, name, value in page.attributes if (tag, name) == ("a", "href")]
    assert links == page.ids == [f"drill-{n}" for n in range(1, len(runs) + 1)]
    assert "Gameday: 5 of 9 drills passed" in page.text
    assert "5 PASS, 2 FAIL, 1 UNKNOWN, 1 ABORTED, 1 SKIPPED" in page.text
    assert page.tags["article"] == len(runs)


def test_soak_report_omits_sections_of_passed_drills() -> None:
    """This keeps the page small enough for a browser. The summary and the percentiles come first."""
    runs = [replace(drill_records.passed(), started_at=1e9 + n) for n in range(2 * MAX_SECTIONS)]
    text = render_report([*runs, drill_records.failed()])
    page = Page(text)
    assert page.text.index("121 drills in") < page.text.index("p99") < page.text.index("recovery vs. limit")
    assert (page.tags["article"], page.ids) == (1, [f"drill-{2 * MAX_SECTIONS + 1}"])
    assert "0 elections of a new primary, 0 overlaps" in page.text
    assert len(text) < 1_000_000


def test_empty_gameday_renders_page() -> None:
    assert page_title([]) == "Gameday: 0 of 0 drills passed"
    assert_safe_page(Page(render_report([])))


def test_long_drill_report_stays_under_100_kb() -> None:
    """Ten minutes at 20 requests per second: data points are merged, and the page notes it."""
    text = render_report([drill_records.long_drill()])
    assert len(text) < 100_000
    assert "12,000 requests, drawn as" in text
