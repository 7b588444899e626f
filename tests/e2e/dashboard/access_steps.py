"""Who is let in."""

import json

from playwright.sync_api import Browser, Page, Request, Route, expect

from harness import ORIGIN, await_frame, open_page, show


def other_ways_in_are_refused(browser: Browser, operator: Page, used_link: str) -> None:
    page = open_page(browser, used_link)
    expect(page.get_by_role("status")).to_contain_text("used already")
    expect(page.get_by_role("heading", name="Connect a tool")).to_be_visible()
    expect(page.get_by_role("region", name="Map")).to_have_count(0)
    session = json.loads(operator.evaluate("sessionStorage.credentials"))
    for path, headers, status in (
        ("tokens", {"origin": ORIGIN}, 401),
        ("tokens", {"origin": ORIGIN, "x-pomona-session": "guessed"}, 401),
        ("tokens", session, 403),
        ("tokens", session | {"origin": "http://127.0.0.1:3000"}, 403),
        ("backup", session | {"origin": ORIGIN}, 404),
        ("tokens", session | {"origin": ORIGIN}, 200),
    ):
        answer = page.request.post(f"{ORIGIN}/page/admin/{path}", headers=headers, data="{}")
        assert answer.status == status, (path, headers, answer.text())
    page.close()


def a_refused_key_keeps_its_reason(browser: Browser) -> None:
    """The endpoint refuses guests too, as one does on another machine."""
    key = "sk-pomona-mistyped"
    page = open_page(browser, f"{ORIGIN}/#activity")
    reason = page.request.get(f"{ORIGIN}/v1/models", headers={"authorization": f"Bearer {key}"}).json()["error"]
    field = page.get_by_label("API key")
    expect(show(page, "Overview")).to_contain_text("Connect a tool")
    show(page, "Activity")

    def refuse_guests(route: Route) -> None:
        if "authorization" in route.request.headers:
            route.fallback()
        else:
            route.fulfill(status=401, json={"error": {"message": "send a header"}})

    page.route("**/page/events", refuse_guests)
    field.fill(key)
    with page.expect_event("requestfinished", is_guests_retry):
        page.keyboard.press("Enter")
    await_frame(page)
    expect(page.get_by_role("status")).to_have_text(reason["message"].replace("`", ""))
    expect(field).to_be_visible()
    page.close()


def is_guests_retry(request: Request) -> bool:
    return request.url.endswith("/page/events") and "authorization" not in request.headers
