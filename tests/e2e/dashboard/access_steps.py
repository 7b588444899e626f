"""Who is let in."""

import json

from playwright.sync_api import Browser, Page, expect

from harness import ORIGIN, open_page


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
