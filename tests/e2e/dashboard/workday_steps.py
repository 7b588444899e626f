"""A working day on a cluster of one, which these steps start, stop and start again."""

import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from playwright.sync_api import Browser, Locator, Page, Route, expect

from chat_steps import ask, stored, wait_until
from harness import SETUP, TIMEOUT_S, open_page, pomona, press, show

MACHINE = "workday"
MODEL = "team/pulled"
QUESTION, DRAFT = "Asked before the restart", "Typed before the restart"
WARNS_ON_UNLOAD = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"


def workday_steps(browser: Browser) -> None:
    """Needs the newcomer to have stopped, because this machine takes its ports."""
    with tempfile.TemporaryDirectory() as state:
        SETUP[MACHINE] = SETUP["newcomer"] | {"POMONA_STATE": state, "POMONA_ENGINE": "echo:20"}
        with running():
            page = open_page(browser, pomona("page", on=MACHINE)["link"])
            a_chat_and_a_draft_are_begun(page)
            secrets = a_second_submit_does_nothing(page)
            expect(show(page, "Overview").get_by_role("region", name="Map")).to_contain_text("Live")
        nothing_looks_live(page)
        with running():
            a_restart_loses_nothing(page, secrets)
            a_chat_without_a_model_says_why(page)
            signing_out_leaves_nothing(page, secrets[0])
            page.context.close()


@contextmanager
def running() -> Iterator[None]:
    command, variables = [SETUP["pomona"], "up"], os.environ | SETUP[MACHINE]
    with subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            await_start(process.pid)
            yield
        finally:
            process.terminate()


def await_start(pid: int) -> None:
    """`up` publishes its node's settings last."""
    settings = Path(SETUP[MACHINE]["POMONA_STATE"], "running-node.json")
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(OSError, ValueError):
            if json.loads(settings.read_text())["pid"] == pid:
                return
        time.sleep(0.1)
    raise AssertionError("Pomona never started")


def secret_cards(page: Page) -> Locator:
    return page.get_by_role("region", name="New secret")


def a_chat_and_a_draft_are_begun(page: Page) -> None:
    view = show(page, "Models")
    view.get_by_label("name on Hugging Face").fill(MODEL)
    page.keyboard.press("Enter")
    expect(view.get_by_role("group", name="Pull")).to_contain_text(f"{MODEL} was pulled")
    show(page, "Chat")
    page.route("**/v1/chat/completions", lambda route: route.fulfill(status=400, json={"error": "run `pomona doctor`"}))
    expect(ask(page, QUESTION).locator(".note code")).to_have_text("pomona doctor")
    page.get_by_label("Message").fill(DRAFT)


def a_second_submit_does_nothing(page: Page) -> list[str]:
    """Returns the secrets of two keys, newest first."""
    held: list[Route] = []

    def hold(route: Route) -> None:
        if route.request.method == "POST":
            held.append(route)
        else:
            route.fallback()

    page.route("**/admin/keys", hold)
    view = show(page, "Keys")
    for nth, name in enumerate(("first", "second")):
        view.get_by_label("Name", exact=True).fill(name)
        view.get_by_role("button", name="Create key").dblclick()
        wait_until(page, "the request is sent", lambda: held)
        press(page, "Create key")
        held.pop().continue_()
        expect(secret_cards(page)).to_have_count(nth + 1)
        expect(view.get_by_role("row", name=name)).to_be_visible()
    assert held == []
    page.unroute("**/admin/keys")
    expect(view.get_by_role("status")).to_be_empty()
    return [card.locator("pre").first.inner_text() for card in secret_cards(page).all()]


def nothing_looks_live(page: Page) -> None:
    view = page.locator("main")
    expect(view.get_by_role("alert")).to_have_text("Not live: Pomona does not answer. Trying again.")
    expect(view.get_by_role("region", name="Map").get_by_role("heading", level=2)).to_contain_text("Last known")
    expect(view.get_by_role("button", name="Copy the team's URL")).to_have_count(0)
    grey = view.locator(".hint").first.evaluate("(hint) => getComputedStyle(hint).color")
    for name in ("Overview", "Macs", "Models", "Activity"):
        expect(show(page, name)).not_to_contain_text(re.compile(r"Live|idle|working"))
        colours = view.locator(".good").evaluate_all("(all) => all.map((one) => getComputedStyle(one).color)")
        assert set(colours) <= {grey}, (name, colours)


def a_restart_loses_nothing(page: Page, secrets: list[str]) -> None:
    expect(page.locator("main > [role=alert]")).to_be_empty()
    expect(page.get_by_role("banner")).to_contain_text("operator")
    expect(show(page, "Chat").locator(".prompt")).to_have_text(QUESTION)
    expect(page.get_by_label("Message")).to_have_value(DRAFT)

    show(page, "Keys")
    expect(secret_cards(page)).to_contain_text(secrets)
    assert page.evaluate(WARNS_ON_UNLOAD)
    saved = stored(page) + page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie])")
    assert DRAFT in saved and not any(secret in saved for secret in secrets)
    secret_cards(page).last.get_by_role("button", name="Done").click()
    expect(secret_cards(page)).to_contain_text(secrets[:1])
    expect(secret_cards(page)).to_have_count(1)


def a_chat_without_a_model_says_why(page: Page) -> None:
    # A removal reaches only the Macs that are connected again.
    expect(show(page, "Macs").locator(".mac .badge")).to_have_text(re.compile("idle|empty"))
    view = show(page, "Models")
    press(page, f"Remove {MODEL}")
    expect(view.get_by_role("status")).to_contain_text("is removed")
    expect(show(page, "Chat").locator(".composer")).to_contain_text("There is no chat model")
    expect(page.locator(".prompt")).to_have_text(QUESTION)


def signing_out_leaves_nothing(page: Page, secret: str) -> None:
    origin = page.url.split("/#")[0]
    session = json.loads(page.evaluate("sessionStorage.credentials"))
    other = page.context.new_page()
    other.goto(origin)
    expect(other.get_by_role("banner")).to_contain_text("operator")

    expect(show(page, "Keys")).to_contain_text(secret)
    with page.expect_response("**/page/session") as ended, page.expect_event("dialog") as question:
        press(page, "Sign out")
    assert "secret" in question.value.message and ended.value.status == 204
    for tab in (page, other):
        expect(tab.get_by_role("banner")).to_contain_text("guest")
        expect(tab.get_by_role("button", name="Sign out")).to_have_count(0)
    assert page.request.get(f"{origin}/page/admin/keys", headers=session).status == 401
    assert not page.evaluate(WARNS_ON_UNLOAD)

    page.goto(pomona("page", on=MACHINE)["link"])
    expect(page.get_by_role("banner")).to_contain_text("operator")
    expect(show(page, "Keys").get_by_role("row", name="second")).to_be_visible()
    expect(secret_cards(page)).to_have_count(0)
    expect(show(page, "Chat").locator(".prompt")).to_have_text(QUESTION)
    expect(page.get_by_label("Message")).to_have_value(DRAFT)
