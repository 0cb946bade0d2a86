"""The dashboard in a real browser, headless Chromium.

`NEXUS_SHOTS=DIRECTORY` saves a screenshot of each case there for review.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from fabfile.common.resources import RESOURCES_DIR
from fabfile.health.history import LoggedEvent
from tests.support.browser import SIZES, open_browser, open_page, render_svg, save_screenshot, text, wait_until
from tests.support.samples.dashboard import CASES, events, six_hosts

from .conftest import RunningDashboard

pytestmark = pytest.mark.slow
Start = Callable[..., RunningDashboard]
PROMPT_PROGRAM = f"""
import sys; sys.path.insert(0, {str(RESOURCES_DIR)!r})
from fabfile.session.console.output import *
print("w1: restarting web", *sys.argv[1:])
confirm("Restart web on w1, one at a time?", False)
print("web on w1: restarted, passing")
"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with open_browser() as driver:
        yield driver


def show(browser: Any, dashboard: RunningDashboard, size: str = "laptop", dark: bool = False) -> None:
    """Open the page, and wait until it receives live updates."""

    def refresh() -> None:  # no collector runs here, and the page considers the status stale after 15 s
        dashboard.state.update(lambda state: replace(state, status_at=time.time()))

    open_page(
        browser, dashboard.auth.link, f"http://127.0.0.1:{dashboard.port}{dashboard.auth.base_path}", size, dark, refresh
    )


def publish_event(browser: Any, dashboard: RunningDashboard, epoch: int) -> None:
    """Publish a cluster event, and wait until the page shows it."""
    new = LoggedEvent(
        90 + epoch, replace(events(time.time())[0].event, at=time.time(), text=f"m3 is primary, epoch {epoch}")
    )
    dashboard.state.update(lambda state: replace(state, events=(*state.events, new), host_readings={}))
    wait_until(lambda: f"epoch {epoch}" in text(browser, "#moments li"))


def print_a_line(browser: Any, dashboard: RunningDashboard, fifo: Path, epoch: int) -> None:
    """Make the running command print a line, and wait until the page has received it."""
    runner = dashboard.runner
    assert runner is not None
    before = runner.last
    fifo.write_bytes(b"x")
    wait_until(lambda: runner.last is not before)
    # Each update sends events before output, so the second event arrives after the output.
    publish_event(browser, dashboard, epoch)
    publish_event(browser, dashboard, epoch + 1)


@pytest.mark.parametrize("case", CASES)
def test_every_state_fits_every_screen(browser: Any, run_dashboard: Start, case: str) -> None:
    """Nothing overflows horizontally or violates the content security policy, and every control has a label."""
    dashboard = run_dashboard(CASES[case](time.time()), program=["false"])
    browser.get_log("browser")
    for size, dark in (("phone", False), ("laptop", False), ("laptop", True)):
        show(browser, dashboard, size, dark)
        assert browser.execute_script("return document.documentElement.scrollWidth <= innerWidth")
        save_screenshot(browser, f"{case}-{size}-dark" if dark else f"{case}-{size}")
    count_unlabelled = (
        "return [...document.querySelectorAll('main button, summary, a')].filter((e) => !e.textContent.trim()).length"
    )
    assert browser.execute_script(count_unlabelled) == 0
    assert [line["message"] for line in browser.get_log("browser") if dashboard.auth.base_path in line["message"]] == []


def test_instances_on_one_host_share_a_chip(browser: Any, run_dashboard: Start) -> None:
    show(browser, run_dashboard(CASES["many-instances"](time.time())))
    assert all(chip in text(browser, "#services") for chip in ("w1(50)", "w2(47)", "w2(3) starting"))
    assert "web(50)" in text(browser, "#hosts")


def test_application_column_appears_only_with_a_named_application(browser: Any, run_dashboard: Start) -> None:
    for case, first in (("six", ""), ("applications", "blog")):
        show(browser, run_dashboard(CASES[case](time.time())))
        assert text(browser, "#services [data-name=app]") == first


def test_last_backup_and_proven_restore_are_visible(browser: Any, run_dashboard: Start) -> None:
    show(browser, run_dashboard(CASES["failing-backups"](time.time())))
    assert re.search(r"(?s)nearby: \d min ago · now failing.*offsite.*5 h ago", text(browser, "#backups"))


def test_restarts_and_their_causes_are_visible(browser: Any, run_dashboard: Start) -> None:
    show(browser, run_dashboard(CASES["restarting"](time.time())))
    rows = {
        row.find_element(By.TAG_NAME, "th").text.split()[-2]: (
            row.get_attribute("class"),
            [line.text for line in row.find_elements(By.CLASS_NAME, "why")],
        )
        for row in browser.find_elements(By.CSS_SELECTOR, "tr:has(.why)")
    }
    assert rows["api"] == ("ok", ["w1: 1 restart in the last 15 min (signal SIGSEGV)"])
    causes = "out of memory at the limit of 48M; exit code 3"
    assert rows["web"] == ("bad", [f"w2: crash loop: 7 restarts in the last 15 min ({causes})"])
    level, lines = rows["report"]
    assert (level, lines[1]) == ("bad", "earlier: failed on w2 with exit code 3")


def test_page_can_be_saved_as_a_standalone_svg(browser: Any, run_dashboard: Start, tmp_path: Path) -> None:
    """The docs use it. It has no scripts or external resources, and looks like the page."""
    show(browser, run_dashboard())
    headline, width = text(browser, "#headline"), browser.execute_script("return document.querySelector('main').clientWidth")
    svg = render_svg(browser)
    assert not {"<script", "http-equiv", 'src="'} & set(re.findall(r"<script|http-equiv|src=\"", svg))
    (tmp_path / "page.svg").write_text(svg, encoding="utf-8")
    browser.get((tmp_path / "page.svg").as_uri())
    assert text(browser, "#headline") == headline
    assert browser.execute_script("return document.querySelector('main').clientWidth") == width
    save_screenshot(browser, "drawing")


def test_an_event_appears_without_a_reload(browser: Any, run_dashboard: Start) -> None:
    """Expanded cards and the keyboard focus are kept."""
    dashboard = run_dashboard()
    show(browser, dashboard)
    browser.find_element(By.CSS_SELECTOR, "#host-w1 summary").send_keys(Keys.ENTER)
    for epoch in (8, 9):
        publish_event(browser, dashboard, epoch)
    card = "return [document.getElementById('host-w1').open, document.activeElement.parentElement.id]"
    assert browser.execute_script(card) == [True, "host-w1"]


def test_a_command_is_confirmed_by_keyboard(browser: Any, run_dashboard: Start) -> None:
    """The plan is visible. Enter selects No by default, and Escape also declines."""
    dashboard = run_dashboard(program=[sys.executable, "-c", PROMPT_PROGRAM])
    show(browser, dashboard)
    for keys, expected in (
        ((Keys.ENTER,), "not confirmed"),
        ((Keys.ESCAPE,), "not confirmed"),
        ((Keys.SHIFT + Keys.TAB,), "restarted, passing"),
    ):
        browser.find_element(By.ID, "restart-web").send_keys(Keys.ENTER)
        wait_until(lambda: browser.execute_script("return document.activeElement.id") == "no")
        assert "w1: restarting web service.restart web" in text(browser, "#output")
        save_screenshot(browser, "question")
        browser.switch_to.active_element.send_keys(*keys)
        if expected == "restarted, passing":
            browser.switch_to.active_element.send_keys(Keys.ENTER)
        wait_until(
            lambda expected=expected: dashboard.runner and dashboard.runner.last and expected in dashboard.runner.last.output
        )
        wait_until(lambda: dashboard.runner and dashboard.runner.last and dashboard.runner.last.code is not None)
        if browser.execute_script("return document.getElementById('panel').open"):
            wait_until(lambda expected=expected: expected in text(browser, "#output"))
            browser.find_element(By.ID, "panel-close").click()


def is_open(browser: Any) -> bool:
    return bool(browser.execute_script("return document.getElementById('panel').open"))


def test_prompt_reopens_a_closed_panel(browser: Any, run_dashboard: Start, tmp_path: Path) -> None:
    """Otherwise the command would wait forever and block all other commands."""
    closed = tmp_path / "closed"
    wait_script = f"import os, time\nwhile not os.path.exists({str(closed)!r}): time.sleep(0.05)"
    dashboard = run_dashboard(program=[sys.executable, "-c", f"{wait_script}\n{PROMPT_PROGRAM}"])
    show(browser, dashboard)
    browser.find_element(By.ID, "restart-web").send_keys(Keys.ENTER)
    wait_until(lambda: text(browser, "#outcome") == "running …")
    browser.find_element(By.ID, "panel-close").click()
    assert not is_open(browser)
    closed.touch()
    wait_until(lambda: is_open(browser) and browser.execute_script("return document.activeElement.id") == "no")
    browser.find_element(By.ID, "no").click()
    wait_until(lambda: dashboard.runner and dashboard.runner.last and dashboard.runner.last.code is not None)
    browser.find_element(By.ID, "panel-close").click()


def test_the_log_of_one_unit_is_chosen_by_keyboard(browser: Any, run_dashboard: Start) -> None:
    show(browser, run_dashboard())
    browser.find_element(By.CSS_SELECTOR, "#host-w1 summary").send_keys(Keys.ENTER)
    browser.find_element(By.ID, "log-host-w1").send_keys(Keys.ENTER)
    wait_until(lambda: "host w1" in text(browser, "#output"))
    browser.find_element(By.ID, "unit").send_keys(Keys.DOWN)
    wait_until(lambda: "host w1/consul" in text(browser, "#output"))
    assert browser.switch_to.active_element.get_attribute("id") == "unit"
    save_screenshot(browser, "unit-log")
    browser.find_element(By.ID, "panel-close").click()


def test_a_log_can_be_read_while_a_command_runs(browser: Any, run_dashboard: Start, tmp_path: Path) -> None:
    """Starting another command shows the running one again, with its Stop button."""
    # Prints a line per byte from the FIFO. Continuous output would saturate the browser on a busy machine.
    os.mkfifo(fifo := tmp_path / "lines")
    script = f"import os\nfifo = os.open({str(fifo)!r}, os.O_RDWR)\nwhile os.read(fifo, 1): print('line', flush=True)"
    dashboard = run_dashboard(program=[sys.executable, "-c", script])
    show(browser, dashboard)
    browser.find_element(By.ID, "restart-web").send_keys(Keys.ENTER)
    wait_until(lambda: text(browser, "#outcome") == "running …")
    browser.find_element(By.ID, "panel-close").click()
    browser.find_element(By.ID, "log-service-api").send_keys(Keys.ENTER)
    wait_until(lambda: "service api" in text(browser, "#output"))
    print_a_line(browser, dashboard, fifo, 8)
    assert text(browser, "#panel-title") == "Logs for service api"
    browser.find_element(By.ID, "panel-close").click()
    browser.find_element(By.ID, "restart-api").send_keys(Keys.ENTER)
    wait_until(lambda: "still running" in text(browser, "#outcome"))
    print_a_line(browser, dashboard, fifo, 10)
    assert "still running" in text(browser, "#outcome")  # further output does not replace the message
    assert text(browser, "#panel-title") == "inv service.restart web"
    browser.find_element(By.ID, "stop").click()
    wait_until(lambda: dashboard.runner and dashboard.runner.last and dashboard.runner.last.code is not None)
    browser.find_element(By.ID, "panel-close").click()


@pytest.mark.parametrize("size", SIZES)
def test_panel_buttons_do_not_move_as_output_arrives(browser: Any, run_dashboard: Start, size: str) -> None:
    """Otherwise a click on Close or Stop could miss."""
    show(browser, run_dashboard(), size)
    positions = "return ['panel-close', 'stop'].map((id) => document.getElementById(id).getBoundingClientRect().top)"
    browser.execute_script("openPanel('a command'); document.getElementById('stop').hidden = false")
    before = browser.execute_script(positions)
    browser.execute_script("write('a line\\n'.repeat(200))")
    assert browser.execute_script(positions) == before


def test_page_reports_stale_data_and_disconnection(browser: Any, run_dashboard: Start) -> None:
    """`inv dashboard` may have exited, or its machine may be asleep."""
    dashboard = run_dashboard(replace(six_hosts(time.time()), status_at=time.time() - 100))
    width, height = SIZES["laptop"]
    browser.set_window_size(width, height)
    browser.get(dashboard.auth.link)
    wait_until(lambda: "no manager is reachable; services last updated" in text(browser, "#link"))
    dashboard.stop()
    wait_until(lambda: "disconnected from the dashboard" in text(browser, "#link"))
    save_screenshot(browser, "not-connected")


def test_failure_behind_a_closed_panel_appears_in_the_header(browser: Any, run_dashboard: Start, tmp_path: Path) -> None:
    script = f"import os, time\nwhile not os.path.exists({str(tmp_path / 'end')!r}): time.sleep(0.05)\nexit('no space')"
    show(browser, run_dashboard(program=[sys.executable, "-c", script]))
    browser.find_element(By.ID, "restart-web").send_keys(Keys.ENTER)
    wait_until(lambda: text(browser, "#outcome") == "running …")
    browser.find_element(By.ID, "panel-close").click()
    assert browser.find_element(By.ID, "activity").text == "Running: inv service.restart web"
    (tmp_path / "end").touch()
    wait_until(lambda: text(browser, "#activity").startswith("Failed"))
    save_screenshot(browser, "failed-command")
    browser.find_element(By.ID, "activity").click()
    assert (text(browser, "#output").strip(), text(browser, "#outcome")) == ("no space", "failed with exit code 1")
    browser.find_element(By.ID, "panel-close").click()


def test_answer_to_a_dashboard_that_has_ended_is_an_error(browser: Any, run_dashboard: Start) -> None:
    show(browser, dashboard := run_dashboard(program=[sys.executable, "-c", PROMPT_PROGRAM]))
    browser.find_element(By.ID, "restart-web").send_keys(Keys.ENTER)
    wait_until(lambda: text(browser, "#outcome") == "waiting for confirmation")
    dashboard.stop()
    browser.execute_script("document.getElementById('answer').requestSubmit()")
    wait_until(lambda: "dashboard" in text(browser, "#outcome"))


def test_link_works_again_in_the_same_browser(browser: Any, run_dashboard: Start) -> None:
    show(browser, dashboard := run_dashboard())
    browser.get("about:blank")
    show(browser, dashboard)
    assert text(browser, "#headline")


def test_nothing_is_green_without_a_recent_status(browser: Any, run_dashboard: Start) -> None:
    """All managers may be off, or this machine may have slept."""
    state = six_hosts(time.time() - 100)
    browser.get(run_dashboard(replace(state, services=state.status.services_health, services_at=state.status_at)).auth.link)
    wait_until(lambda: "No manager responds" in text(browser, "#headline"))
    save_screenshot(browser, "no-manager")
    assert "unknown" in text(browser, "#services")
    assert not browser.find_elements(By.CSS_SELECTOR, "#services .ok")
    assert "healthy" not in text(browser, "#hosts")


def test_log_panel_keeps_only_the_newest_lines(browser: Any, run_dashboard: Start) -> None:
    """A log may stay open for days."""
    show(browser, run_dashboard())
    browser.execute_script("for (let line = 1; line <= 5000; line++) write(`${line}\\n`)")
    lines = text(browser, "#output").split()
    assert (len(lines), lines[-1]) == (1000, "5000")


@pytest.mark.parametrize("file", sorted((RESOURCES_DIR / "docs/images").glob("*.svg")), ids=lambda file: file.name)
def test_svg_images_in_the_docs_are_well_formed(file: Path) -> None:
    """A browser shows nothing for malformed SVG."""
    ElementTree.parse(file)  # noqa: S314  a file from this repository
