"""What the steps of all views share: the cluster that `page.rs` started, and the checks of a view.
With POMONA_TEST_SCREENSHOTS, `audit` also writes the manual's pictures to that folder."""

import json
import os
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any, Literal

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Locator, Page, expect

SETUP = json.loads(sys.argv[1])
ORIGIN = "http://" + SETUP["coordinator"]["POMONA_COORDINATOR_HTTP"]
MODEL = "smollm2-135m-instruct"
MARKUP = "<script>alert(1)</script>"
# Only a failing test reaches it, however slow the machine is.
TIMEOUT_S = 90
LAST_COPY = {"model": MARKUP, "bytes": 5 << 30, "nodes": ["mini-9"], "copying_to": None, "blocked": "no room"}
PICTURES = os.environ.get("POMONA_TEST_SCREENSHOTS")
DESKTOP_PX, PHONE_PX, HEIGHT_PX = 1280, 360, 860
# The browser's clock shows about noon, so that "today" outlasts the test.
TIME_ZONE = f"Etc/GMT{time.gmtime().tm_hour - 12:+d}"

Look = tuple[int, Literal["light", "dark"]]
# Each ends with the look in which the steps run.
TWO_LOOKS: list[Look] = [(PHONE_PX, "dark"), (DESKTOP_PX, "light")]
ALL_LOOKS: list[Look] = [(PHONE_PX, "light"), (DESKTOP_PX, "dark"), *TWO_LOOKS]

# Script errors, breaches of the security policy, and requests to other origins.
problems: list[str] = []


def pomona(*arguments: str, on: str = "coordinator") -> Any:
    command = [SETUP["pomona"], "--json", *arguments]
    out = subprocess.check_output(command, env=os.environ | SETUP[on], timeout=TIMEOUT_S)
    return json.loads(out) if out.startswith((b"{", b"[")) else None


def complete(tokens: int, key: str = "none", tier: str = "flex") -> None:
    body = {"model": MODEL, "prompt": "Chapter one", "max_tokens": tokens, "service_tier": tier}
    request = urllib.request.Request(f"{ORIGIN}/v1/completions", json.dumps(body).encode(), {"x-api-key": key})
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10 * TIMEOUT_S).read()


def open_page(browser: Browser, link: str) -> Page:
    page = browser.new_context(viewport={"width": DESKTOP_PX, "height": HEIGHT_PX}, timezone_id=TIME_ZONE).new_page()
    page.context.set_default_timeout(1000 * TIMEOUT_S)
    own = (link.split("#")[0], "blob:", "data:")
    page.on("request", lambda sent: None if sent.url.startswith(own) else problems.append(sent.url))
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("console", lambda line: problems.append(line.text) if "Content Security" in line.text else None)
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto(link)
    return page


def await_frame(page: Page) -> None:
    page.evaluate("new Promise((done) => setTimeout(() => requestAnimationFrame(() => requestAnimationFrame(done))))")


def show(page: Page, view: str) -> Locator:
    page.get_by_role("banner").get_by_role("link", name=view).press("Enter")
    expect(page).to_have_title(f"{view} · Pomona")
    # Within one view the title stays, so it does not show that the view is drawn anew.
    await_frame(page)
    return page.locator("main")


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button).press("Enter")


def set_look(page: Page, look: Look) -> None:
    width, scheme = look
    page.emulate_media(color_scheme=scheme)
    page.set_viewport_size({"width": width, "height": HEIGHT_PX})
    await_frame(page)


def audit(page: Page, picture: str = "") -> None:
    """Checks the view on a dark phone and a light desktop; one that has a picture also the other way round."""
    if picture and PICTURES:
        page.evaluate("document.activeElement.closest('nav') && document.activeElement.blur()")
        page.screenshot(path=Path(PICTURES, f"{picture}.png"))
    for look in ALL_LOOKS if picture else TWO_LOOKS:
        set_look(page, look)
        # Its preload would fetch imported style sheets from the wrong folder.
        found = Axe().run(page, options={"resultTypes": ["violations"], "preload": False})
        assert found.violations_count == 0, found.generate_report()
        assert page.evaluate("document.documentElement.scrollWidth") <= look[0], page.title()
