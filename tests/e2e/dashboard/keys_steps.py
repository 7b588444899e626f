"""API keys and usage, for an operator and for a key's holder."""

import re
import time

from playwright.sync_api import Browser, Page, expect

from harness import MARKUP, ORIGIN, TIMEOUT_S, audit, complete, open_page, press, show

DAY_S = 86_400
# Time for the steps from a key's request to the last look at its use.
MIDNIGHT_MARGIN_S = 2 * TIMEOUT_S


def avoid_midnight(page: Page) -> None:
    """A key's day and month are those of UTC, whatever the browser's time zone is."""
    while DAY_S - time.time() % DAY_S < MIDNIGHT_MARGIN_S:
        page.wait_for_timeout(1000)


def await_status(page: Page, key: str, status: int) -> None:
    """An endpoint learns of a changed key a moment after the page."""
    deadline = time.monotonic() + TIMEOUT_S
    while page.request.get(f"{ORIGIN}/v1/models", headers={"x-api-key": key}).status != status:
        assert time.monotonic() < deadline, f"the key never got status {status}"
        page.wait_for_timeout(100)


def a_key_is_created_and_rotated(page: Page) -> str:
    view = show(page, "Keys")
    expect(view).to_contain_text("No API key yet")
    for label, value in (("Name", "ci"), ("Requests a minute", "60"), ("Tokens a day", "5000")):
        view.get_by_label(label, exact=True).fill(value)
    page.keyboard.press("Enter")
    expect(view.get_by_role("region", name="New secret")).to_be_focused()
    first = view.locator("pre").first.inner_text()
    press(page, "Rotate ci")
    expect(view.get_by_role("region", name="Rotation")).to_be_focused()
    audit(page)
    view.get_by_label("Grace period").fill("0")
    press(page, "Issue new secret")
    expect(view.locator("pre").first).not_to_have_text(first)
    key = view.locator("pre").first.inner_text()
    view.get_by_text("Show the block").click()
    expect(view.locator("details pre")).to_contain_text(re.compile(rf"BEGIN CERTIFICATE.*_KEY={key}\s", re.DOTALL))
    expect(view.get_by_role("button", name="Copy the invitation")).to_be_visible()
    await_status(page, key, 200)
    await_status(page, first, 401)
    show(page, "Activity")
    expect(show(page, "Keys")).to_contain_text(key)
    press(page, "Done")
    expect(view).not_to_contain_text(key)
    return key


def a_key_sees_its_own_part(browser: Browser, operator: Page) -> None:
    key = a_key_is_created_and_rotated(operator)
    view = operator.locator("main")
    expect(view.get_by_role("region", name="API keys")).to_contain_text("0 of 60")
    avoid_midnight(operator)
    complete(3, key, "priority")
    view.get_by_text("At this endpoint since its start").click()
    expect(view.get_by_role("region", name="Totals").get_by_role("row", name="ci 1")).to_contain_text("Wh")
    show(operator, "Activity").get_by_role("combobox", name="From").select_option("ci")
    expect(view.get_by_role("region", name="Requests").get_by_role("row", name="interactive")).to_have_count(1)
    press(operator, "Clear filters")

    page = open_page(browser, f"{ORIGIN}/#activity")
    page.get_by_label("API key").fill(key)
    page.keyboard.press("Enter")
    expect(page.get_by_role("banner")).to_contain_text("ci")
    press(page, "Sign out")
    page.get_by_label("API key").fill(key)
    assert key not in page.evaluate("JSON.stringify(sessionStorage)")
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.get_by_role("cell", name="ci", exact=True)).to_be_visible()
    expect(show(page, "Keys")).to_contain_text("5 of 5,000")
    expect(page.get_by_role("button")).to_have_text(["Sign out"])
    expect(page.get_by_role("banner").get_by_role("link")).to_have_text(["Overview", "Chat", "Activity", "Keys"])
    for closed in ("Macs", "Models"):
        page.goto(f"{ORIGIN}/#{closed.lower()}")
        expect(page.locator("main")).to_contain_text(f"{closed}Not open to API keys")
    assert page.evaluate("import('/page/files/state.js').then(({state}) => state.macs)") == []
    assert page.request.get(f"{ORIGIN}/page/admin/keys", headers={"x-api-key": key}).status == 401

    usage_has_charts(operator)
    expect(view.get_by_role("button", name="Revoke ci")).to_have_class("danger")
    press(operator, "Revoke ci")
    expect(page.get_by_role("banner")).to_contain_text("guest")
    expect(page.get_by_role("button")).to_have_count(0)
    page.close()

    # The table of keys shows that the page has dropped the key from its list.
    expect(view).to_contain_text("No API key yet")
    show(operator, "Activity").get_by_role("combobox", name="From").select_option("ci")
    expect(view.get_by_role("region", name="Requests").get_by_role("cell", name="ci", exact=True)).to_be_visible()
    press(operator, "Clear filters")


def usage_has_charts(page: Page) -> None:
    view = show(page, "Keys")
    month = view.get_by_role("region", name="Month")
    # The coordinator keeps the month's totals for longer on a slower machine.
    expect(month.get_by_role("row", name="ci 5 1")).to_be_visible(timeout=3000 * TIMEOUT_S)
    senders = view.get_by_role("region", name="Senders")
    expect(senders.locator("tbody tr").first).to_be_visible()
    expect(senders).not_to_contain_text("unknown")
    for chart in ("Tokens", "Requests"):
        expect(view.get_by_role("img", name=re.compile(rf"{chart} a day: at most \d"))).to_be_visible()
    expect(view).not_to_contain_text("Clouds")
    audit(page, "keys")


def markup_in_a_keys_name_stays_text(page: Page) -> None:
    view = show(page, "Keys")
    view.get_by_label("Name", exact=True).fill(MARKUP)
    press(page, "Create key")
    expect(view.get_by_role("row", name=MARKUP)).to_be_visible()
    expect(view.locator("script")).to_have_count(0)
    press(page, f"Revoke {MARKUP}")
    expect(view.get_by_role("status")).to_have_text(f"Revoked the key {MARKUP}.")
    expect(view.get_by_role("region", name="New secret")).to_have_count(0)
