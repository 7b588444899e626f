"""Jobs, requests and events."""

import json
import re
import time

from playwright.sync_api import FilePayload, Locator, Page, Route, expect

from harness import (
    HEIGHT_PX,
    MARKUP,
    MODEL,
    ORIGIN,
    PHONE_PX,
    SETUP,
    TIMEOUT_S,
    audit,
    complete,
    pomona,
    press,
    set_look,
    show,
)

UNKNOWN = "\N{EN DASH}"


def section(page: Page, title: str) -> Locator:
    view = show(page, "Activity")
    tab = view.get_by_role("navigation").get_by_role("link", name=title)
    tab.press("Enter")
    expect(tab).to_have_attribute("aria-current", "page")
    return view


def submit_job(page: Page, name: str, lines: int, tokens: int) -> str:
    body = {"model": MODEL, "prompt": "Chapter one", "max_tokens": tokens}
    line = {"method": "POST", "url": "/v1/completions", "body": body}
    text = "\n".join(json.dumps(line | {"custom_id": str(nth)}) for nth in range(lines))
    file: FilePayload = {"name": name, "mimeType": "text/plain", "buffer": text.encode()}
    uploaded = page.request.post(f"{ORIGIN}/v1/files", multipart={"purpose": "batch", "file": file})
    assert uploaded.ok, uploaded.text()
    job = {"input_file_id": uploaded.json()["id"], "endpoint": "/v1/completions", "completion_window": "24h"}
    created = page.request.post(f"{ORIGIN}/v1/batches", data=job)
    assert created.ok, created.text()
    return str(created.json()["id"])


def moved_answers_are_listed(page: Page, moved: int) -> None:
    """Needs that many finished answers to have moved from laptop-4 to mini-7."""
    expect(section(page, "Requests").get_by_role("row", name="mini-7 moved from laptop-4")).to_have_count(moved)
    view = section(page, "Events")
    expect(view.get_by_role("row", name="laptop-4 to mini-7 batch answer moved")).to_have_count(moved)
    expect(view.get_by_role("row", name=re.compile("answer moved laptop-4 was (hot|overloaded)"))).to_have_count(moved)
    expect(view.get_by_role("row", name="laptop-4 shedding").filter(has_text="batch gets no time").first).to_be_visible()
    audit(page)


def a_new_view_opens_at_its_top(operator: Page) -> None:
    page = operator.context.new_page()
    page.set_viewport_size({"width": 1000, "height": 300})
    page.goto(f"{ORIGIN}/#overview")
    expect(page.get_by_role("region", name="Settings")).to_be_visible()
    page.evaluate("scrollTo(0, 400)")
    assert page.evaluate("scrollY") > 0

    page.evaluate("location.hash = '#activity'")
    expect(page.get_by_role("heading", level=1)).to_have_text("Activity")
    assert page.evaluate("scrollY") == 0
    page.close()


def requests_are_filtered(page: Page, moved: int) -> None:
    """Needs the moved answers to be the only batch requests so far."""
    complete(3, tier="priority")
    view = section(page, "Requests")
    rows = view.locator("tbody tr")
    view.get_by_role("combobox", name="Class").select_option("interactive")
    expect(rows.filter(has_text="batch")).to_have_count(0)
    expect(rows.first).to_contain_text(f"no key{MODEL}")
    view.get_by_role("combobox", name="Class").select_option("batch")
    view.get_by_role("combobox", name="Mac").select_option("laptop-4")
    view.get_by_label("Search").fill("MINI-7 smollm")
    expect(rows).to_have_count(moved)
    view.get_by_label("Search").fill("<img src=x>")
    expect(view).to_contain_text("No request matches")
    audit(page)
    press(page, "Clear filters")
    expect(rows.filter(has_text="batch")).to_have_count(moved)
    expect(rows.filter(has_text="interactive").first).to_be_visible()
    expect(view.get_by_label("Search")).to_have_value("")
    expect(view.get_by_role("combobox", name="Class")).to_have_value("")


def requests_name_their_sender(page: Page) -> None:
    """Needs all requests so far to have come to the coordinator's endpoint."""
    laptop = "http://" + SETUP["laptop"]["POMONA_NODE_HTTP"]
    answer = page.request.post(f"{laptop}/v1/completions", data={"model": MODEL, "prompt": "One", "max_tokens": 3})
    assert answer.ok, answer.text()
    # A report fetches the records of all machines at once.
    pomona("report")
    view = section(page, "Requests")
    senders = view.get_by_role("combobox", name="From")
    (coordinator,) = pomona("status")["coordinators"]
    expect(senders.get_by_role("option")).to_have_text(["All", *sorted([coordinator["name"], "laptop-4"])])
    senders.select_option("laptop-4")
    expect(view.locator("tbody tr")).to_contain_text([f"laptop-4no key{MODEL}"])
    press(page, "Clear filters")


def a_phone_shows_few_and_compact_requests(operator: Page) -> None:
    """Needs more than three requests, and a cluster without jobs."""
    page = operator.context.new_page()
    page.goto(f"{ORIGIN}/#activity")
    rows = page.get_by_role("region", name="Requests").locator("tbody tr")
    expect(rows.nth(3)).to_be_visible()
    expect(page.get_by_text("No job yet")).to_be_visible()

    set_look(page, (PHONE_PX, "light"))
    expect(rows).to_have_count(3)
    expect(page.get_by_role("link", name="More requests")).to_be_visible()
    expect(rows.first.get_by_role("cell")).to_have_count(10)
    # With a line for each cell, even a request without details takes over 300 px.
    heights = rows.evaluate_all("(rows) => rows.map((row) => row.offsetHeight)")
    assert min(heights) < 200, heights
    assert page.get_by_role("heading", name="Events").evaluate("(title) => title.offsetTop") < 2 * HEIGHT_PX
    page.close()


def gates_chart_their_readings_against_the_limit(operator: Page) -> None:
    """The rules are the coordinator's own, and the events are made up."""
    readings = {"swap": (500, 1300), "tail": (2, 3.5), "residency": (80, 90), "kills": (1, 1), "comfort": (99, 80)}
    now_s = int(time.time())

    def with_events(route: Route) -> None:
        event = {"name": "mini-7", "reason": "made up", "at_s": now_s, "to": "tripped"}
        transitions = [
            event | {"gate": gate, "samples": [{"ago_s": 90, "value": first}, {"ago_s": 0, "value": last}]}
            for gate, (first, last) in readings.items()
        ]
        ticket = transitions[0] | {"number": 1, "opened_s": now_s, "closed": False, "text": "Add memory."}
        route.fulfill(json=route.fetch().json() | {"transitions": transitions, "tickets": [ticket]})

    page = operator.context.new_page()
    page.route("**/admin/gates", with_events)
    page.goto(f"{ORIGIN}/#activity/events")
    for event, top, limit in (
        ("swap gate: tripped", "1,300 MB", "768 MB"),
        ("tail gate: tripped", "3.5 x", "2.8 x"),
        ("residency gate: tripped", "90 %", "82 %"),
        ("kills gate: tripped", "2 kills", "1 kill"),
        ("comfort gate: tripped", "100 %", "100 %"),
        ("ticket 1", "1,300 MB", "768 MB"),
    ):
        chart = page.get_by_role("row", name=event).filter(has_text="made up").get_by_role("img")
        expect(chart.locator("div span")).to_have_text([top, f"limit {limit}"])
        expect(chart.locator(".limit")).to_have_count(1)
        expect(chart.locator(".line:not(.dot)")).to_have_count(1)
    audit(page)
    page.unroute_all(behavior="wait")
    page.close()


def check_end_in_overview(page: Page, name: str) -> None:
    row = show(page, "Overview").get_by_role("row", name=name)
    expect(row).to_contain_text("of 10,000")

    def late(route: Route) -> None:
        end = {"estimated_end_s": int(time.time()) + 9000, "end_warning": "it outlasts the lease of <img src=x>"}
        route.fulfill(json=[job | end for job in route.fetch().json()])

    page.route("**/admin/batches", late)
    expect(row).to_contain_text(re.compile(r"In about 2 h \d+ min, at .*lease of <img src=x>"))
    audit(page)
    page.unroute_all(behavior="wait")


def a_running_job_is_cancelled(page: Page) -> None:
    """Needs a cluster without jobs."""
    view = section(page, "Jobs")
    expect(view).to_contain_text("No job yet")
    # Each line ends soon, and the job outlasts the test.
    job = submit_job(page, "summaries.jsonl", lines=10_000, tokens=100)
    check_end_in_overview(page, "summaries.jsonl")

    row = show(page, "Activity").get_by_role("row", name="summaries.jsonl")
    expect(row).to_contain_text("in progress")
    expect(row.get_by_role("cell").nth(2)).to_contain_text(re.compile(r"^[1-9][\d,]* of 10,000"))
    expect(row.get_by_role("button", name="Cancel")).to_have_class("danger")
    audit(page, "activity")
    with page.expect_event("dialog") as question:
        press(page, "Cancel summaries.jsonl")
    assert question.value.message.startswith("Cancel summaries.jsonl?")
    expect(row.get_by_text("cancelled", exact=True)).to_be_visible()
    expect(row.get_by_role("button")).to_have_count(0)
    assert page.request.get(f"{ORIGIN}/v1/batches/{job}").json()["status"] == "cancelled"


def a_job_shows_its_progress_and_cost(page: Page) -> None:
    view = section(page, "Jobs")
    name = "<img src=x>.jsonl"
    submit_job(page, name, lines=3, tokens=3)
    cells = view.get_by_role("row", name=name).get_by_role("cell")
    expect(cells.nth(1)).to_contain_text("completed")
    expect(cells.nth(1)).to_contain_text(re.compile(r"after (\d+ s|[1-9]\d* min)"))
    # Scripted readings are no measurement.
    machine = re.compile(r"(mini-7|laptop-4): \d")
    expect(cells).to_contain_text(["no key", "completed", "3 of 3", machine, "9 generated", UNKNOWN, UNKNOWN])
    expect(view.locator("img")).to_have_count(0)
    audit(page)

    def measured(route: Route) -> None:
        usage = {"joules": 9e6, "own_joules": 7.2e6, "metered_tokens": 1}
        route.fulfill(json=[job | usage for job in route.fetch().json()])

    page.route("**/admin/batches", measured)
    expect(cells.nth(5)).to_contain_text(re.compile(r"2,500\sWhfor \d+ % of the tokens"))
    expect(cells.nth(6)).to_have_text(UNKNOWN)
    view.get_by_label("Price of a kWh").fill("0.3")
    page.keyboard.press("Enter")
    expect(cells.nth(6)).to_have_text("0.60")
    page.unroute_all(behavior="wait")


def events_keep_what_is_over(page: Page) -> None:
    steps = section(page, "Events").get_by_role("row", name="laptop-4 shedding")
    expect(steps.first).to_contain_text("shedding: normal", timeout=3000 * TIMEOUT_S)
    expect(steps.filter(has_text="batch gets no time").first).to_be_visible()


def events_follow_a_macs_presence(page: Page) -> None:
    """Needs the rented Mac to have joined, and to have been drained and evicted."""
    view = section(page, "Events")
    for event in ("mini-7 joined", f"{MARKUP} joined", f"{MARKUP} drained", f"{MARKUP} removed"):
        expect(view.get_by_role("row", name=event).first).to_be_visible()
