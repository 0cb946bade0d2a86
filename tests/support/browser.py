"""Drive the dashboard in headless Chromium."""

from __future__ import annotations

import base64
import os
import re
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from fabfile.common.resources import RESOURCES_DIR
from fabfile.lab import apt

SIZES = {"phone": (390, 844), "laptop": (1280, 800)}
_FLAGS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--no-first-run",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
_BODY = """
const copy = document.body.cloneNode(true);
for (const element of copy.querySelectorAll("dialog, script, noscript, .skip, .unseen")) element.remove();
return new XMLSerializer().serializeToString(copy);
"""


@contextmanager
def open_browser() -> Iterator[Any]:
    """Start Chromium. If it is missing, install it (as root on Debian or Ubuntu) or skip the test."""
    if not (shutil.which("chromium") and shutil.which("chromedriver")):
        if not apt.can_install():
            pytest.skip("chromium and chromedriver are not installed (Debian: apt-get install chromium chromium-driver)")
        apt.install_packages(["chromium", "chromium-driver"], print)
    options = webdriver.ChromeOptions()
    options.binary_location = str(shutil.which("chromium"))
    for flag in (*_FLAGS, "--no-sandbox") if os.geteuid() == 0 else _FLAGS:  # the sandbox does not work as root
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=Service(str(shutil.which("chromedriver"))))
    try:
        yield driver
    finally:
        driver.quit()


def wait_until(condition: Callable[[], object], seconds: float = 60) -> float:
    """Poll until `condition` is true, and return the elapsed seconds."""
    start = time.monotonic()
    while not condition():
        assert time.monotonic() - start < seconds
        time.sleep(0.02)
    return time.monotonic() - start


def text(browser: Any, selector: str) -> str:
    return str(browser.execute_script("return document.querySelector(arguments[0])?.textContent ?? ''", selector))


def open_page(
    browser: Any,
    link: str,
    address: str,
    size: str = "laptop",
    dark: bool = False,
    refresh: Callable[[], None] = lambda: None,
) -> None:
    """Open the dashboard and wait until it shows live data.

    Args:
        link: The login link, which is opened unless the browser is already at `address`.
        address: URL of the page after login.
        refresh: Called while the page reports stale data.
    """
    width, height = SIZES[size]
    metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": size == "phone"}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
    scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})
    if browser.current_url.partition("?")[0] != address:
        browser.get(link)

    def is_live() -> bool:
        status = text(browser, "#link")
        if status.startswith("no manager is reachable"):
            refresh()
        return status.startswith("live")

    wait_until(is_live)


def save_screenshot(browser: Any, name: str) -> None:
    """Save a screenshot for manual review in the directory NEXUS_SHOTS, if that variable is set."""
    if directory := os.environ.get("NEXUS_SHOTS"):
        width, height = browser.execute_script("return [innerWidth, document.documentElement.scrollHeight]")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        shot = browser.execute_cdp_cmd("Page.captureScreenshot", {"captureBeyondViewport": True, "clip": clip})
        Path(directory).mkdir(parents=True, exist_ok=True)
        (Path(directory) / f"{name}.png").write_bytes(base64.b64decode(shot["data"]))


def render_svg(browser: Any) -> str:
    """Return the current page as an SVG with real text, which follows the viewer's color scheme."""
    width, height = browser.execute_script("return [innerWidth, Math.ceil(document.body.getBoundingClientRect().height)]")
    style = (RESOURCES_DIR / "fabfile/observe/dashboard/page.css").read_text(encoding="utf-8")
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">\n'
        f"<style><![CDATA[\n{style}svg {{ background: var(--page); }}\n]]></style>\n"
        f'<foreignObject width="{width}" height="{height}">\n{browser.execute_script(_BODY)}\n</foreignObject>\n</svg>\n'
    )


def save_svg(browser: Any, name: str) -> None:
    """Save an SVG for the docs in the directory NEXUS_DRAWINGS, without this machine's host name and paths."""
    if directory := os.environ.get("NEXUS_DRAWINGS"):
        svg = re.sub(r"--search-root \S+ | --inventory [^\s<]+|(?<=--file )[^\s<]*/", "", render_svg(browser))
        (Path(directory) / f"{name}.svg").write_text(svg.replace(f"@{socket.gethostname()}", "@laptop"), encoding="utf-8")
