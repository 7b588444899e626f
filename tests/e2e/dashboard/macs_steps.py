"""The list of Macs, a Mac's page, and what each kind of viewer may do there."""

import os
import re
import subprocess

from playwright.sync_api import Browser, Locator, Page, expect

from harness import (
    LAST_COPY,
    MARKUP,
    ORIGIN,
    SETUP,
    audit,
    open_page,
    pomona,
    press,
    show,
)

SIZE = re.compile(r"\d\s[GM]iB")


def open_mac(page: Page, name: str) -> Locator:
    view = show(page, "Macs")
    view.get_by_role("table", name="Macs").get_by_role("link", name=name).press("Enter")
    expect(view.get_by_role("heading", level=1)).to_have_text(name)
    return view


def fact(view: Locator, name: str) -> Locator:
    return view.locator(f"dt:text-is('{name}') + dd")


def a_hot_mac_shows_its_power(page: Page) -> None:
    """Needs laptop-4 to shed batch work at 60 W."""
    row = show(page, "Macs").locator(".mac", has_text="laptop-4")
    expect(row).to_contain_text(re.compile(r"shedding.*60\sW of 45\sW \(scripted\)"))
    audit(page)


def a_macs_page_has_its_details(page: Page) -> None:
    """Needs laptop-4 to have shed batch work at 60 W."""
    version = subprocess.check_output([SETUP["pomona"], "--version"], text=True).split()[1]
    expect(show(page, "Macs").locator(".mac", has_text="laptop-4")).to_contain_text(version)
    view = open_mac(page, "laptop-4")
    expect(fact(view, "Version")).to_contain_text(version)
    expect(fact(view, "Address")).to_have_text("127.0.0.1")
    expect(fact(view, "Free disk")).to_contain_text(SIZE)
    expect(view.get_by_role("region", name="Models")).to_contain_text("loaded")
    expect(view.get_by_role("img", name=re.compile(r"Power against its budget: at most \d"))).to_be_visible()
    expect(view.get_by_role("img", name="Swap in use:")).to_be_visible()
    events = view.get_by_role("region", name="Events")
    expect(events).to_contain_text("shedding")
    audit(page, "mac")
    with page.expect_response("**/history/token_rate/86400") as day:
        press(page, "Day")
    assert day.value.ok, day.value.text()
    expect(view.get_by_role("button", name="Day")).to_have_attribute("aria-pressed", "true")
    press(page, "Hour")
    expect(open_mac(page, "mini-7").get_by_role("region", name="Events")).to_contain_text("laptop-4 to mini-7")
    expect(events).not_to_contain_text("shedding")
    for unknown in ("0" * 32, "constructor", "%3Cimg%20src=x%3E"):
        page.goto(f"{ORIGIN}/#macs/{unknown}")
        expect(view).to_contain_text("No Mac of this cluster has this id")


def a_rented_mac_comes_and_goes(page: Page) -> None:
    view = show(page, "Macs")
    view.get_by_role("link", name="Add a Mac").press("Enter")
    expect(view).to_contain_text("pomona node add")
    view.get_by_label("Name").fill(MARKUP)
    view.get_by_label("Role").select_option("rented")
    view.get_by_label("Hours").fill("3")
    press(page, "Create token")
    pomona(*view.locator("pre").inner_text().removesuffix(" --service").split()[1:], on="newcomer")
    command, variables = [SETUP["pomona"], "node"], os.environ | SETUP["newcomer"]
    with subprocess.Popen(command, env=variables, stderr=subprocess.DEVNULL) as node:
        try:
            expect(view).to_contain_text(f"arrived {MARKUP}")
            expect(view).not_to_contain_text("pomona join")
            expect(view.locator(".mac", has_text=MARKUP)).to_contain_text(re.compile(r"2 h 5\d min"))
            expect(view.locator("script")).to_have_count(0)
            audit(page)
            it_is_extended_drained_and_evicted(page)
        finally:
            node.terminate()


def it_is_extended_drained_and_evicted(page: Page) -> None:
    view = open_mac(page, MARKUP)
    view.get_by_label("Hours to add").fill("2")
    press(page, "Extend")
    expect(view.get_by_role("region", name="Lease")).to_contain_text(re.compile(r"4 h 5\d min"))
    view.get_by_role("button", name="Drain").dblclick()
    expect(view.get_by_role("button", name="Undo drain")).to_be_focused()
    (drained,) = (node for node in pomona("status")["nodes"] if node["name"] == MARKUP)
    assert "Draining" in drained["availability"], drained
    expect(view.locator("script")).to_have_count(0)
    expect(view.get_by_role("button", name="Evict")).to_have_class("danger")
    expect(view.get_by_role("button", name="Remove")).to_have_count(0)
    audit(page)
    losses = [{"kind": "copies", "text": f"The last copy of {MARKUP} will be lost."}, {"kind": "keys", "text": "`ci`"}]
    page.route("**/losses?*remove_node*", lambda route: route.fulfill(json=losses), times=1)
    with page.expect_event("dialog") as question:
        press(page, "Evict")
    assert f'The last copy of {MARKUP} will be lost.\n"ci"' in question.value.message
    expect(view).to_contain_text("This Mac was removed from the cluster")
    expect(show(page, "Macs").locator(".mac")).to_have_count(2)


def a_mac_is_renamed(page: Page) -> None:
    view = open_mac(page, "mini-7")
    for name, notice in (
        ("laptop-4", "another node is called laptop-4"),
        (MARKUP, f"mini-7 is now called {MARKUP}."),
        ("mini-7", "is now called mini-7."),
    ):
        view.get_by_role("textbox", name="Name").fill(name)
        page.keyboard.press("Enter")
        expect(view.get_by_role("status")).to_contain_text(notice)
        expect(view.get_by_role("heading", level=1)).to_have_text(MARKUP if name == MARKUP else "mini-7")


def a_stopped_mac_is_removed(browser: Browser) -> None:
    """Needs mini-1 to have joined the empty cluster, and to have stopped."""
    page = open_page(browser, pomona("page", on="empty")["link"])
    view = open_mac(page, "mini-1")
    data = {"jobs": [{"id": "batch_7", "status": "completed"}], "uploads": 2}
    page.route("**/nodes/*/batches", lambda route: route.fulfill(json=data), times=1)
    page.evaluate("() => { window.confirm = (question) => { window.question = question; return false; }; }")
    press(page, "Remove mini-1")
    assert page.wait_for_function("() => window.question").json_value().splitlines() == [
        "Remove mini-1 from the cluster for good?",
        "Batch job batch_7 (completed) is deleted with its results.",
        "2 uploaded files will be deleted.",
        "It is not connected, so other last copies may be unknown.",
    ]
    page.reload()
    with page.expect_event("dialog") as question:
        press(page, "Remove mini-1")
    assert "Batch job" not in question.value.message
    expect(view).to_contain_text("This Mac was removed from the cluster")
    assert pomona("status", on="empty")["nodes"] == []
    page.close()


def a_node_manages_itself_until_it_gets_a_grant(browser: Browser) -> None:
    page = open_page(browser, pomona("page", on="laptop")["link"])
    view = open_mac(page, "mini-7")
    expect(view.get_by_role("button")).to_have_text(["Hour", "Day"])
    expect(show(page, "Macs")).to_contain_text("This Mac has no operator grant")
    expect(view.get_by_role("link", name="Add a Mac")).to_have_count(0)
    open_mac(page, "laptop-4")
    expect(view.get_by_role("button")).to_have_text(["Drain", "Hour", "Day", "Set", "Default", "None"])
    view.get_by_label("Budget (W)").fill("50")
    page.keyboard.press("Enter")
    expect(fact(view, "Power")).to_contain_text(re.compile(r"of 50\sW"))
    audit(page)
    expect(show(page, "Activity").get_by_role("navigation").get_by_role("link")).to_have_text(["All", "Requests", "Events"])
    expect(show(page, "Models").get_by_role("button", name="Why not elsewhere?").first).to_be_visible()
    expect(view.get_by_role("button", name=re.compile("^(Place|Pin|Unpin|Unload|Remove)"))).to_have_count(0)
    pomona("operator", "add", "ann", "--node", "laptop-4")
    page.reload()
    open_mac(page, "mini-7")
    for button in ("Cordon mini-7", "Uncordon mini-7"):
        press(page, button)
    expect(view.get_by_role("status")).to_have_text("mini-7 takes new models and requests.")
    page.close()


def a_second_tab_shares_the_session(operator: Page) -> None:
    """The tab also stands for a cluster with warnings."""
    page = operator.context.new_page()
    status = {"not_ready": ["`coder` cannot answer"], "last_copies": [LAST_COPY]}
    page.route("**/admin/status", lambda route: route.fulfill(json=status))
    page.goto(f"{ORIGIN}/#macs")
    expect(page.get_by_role("region", name="Warnings")).to_contain_text(
        "not ready coder cannot answer."
        f"at risk The last copy of {MARKUP} (5 GiB) is on mini-9, and is not being copied: no room."
    )
    expect(page.get_by_role("region", name="Warnings").locator("code")).to_have_text("coder")
    expect(page.get_by_role("link", name="Add a Mac")).to_be_visible()
    page.close()
