"""Uses the page as each kind of viewer does. `page.rs` starts the cluster.
With POMONA_TEST_SCREENSHOTS it also writes the manual's pictures to that folder."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, FilePayload, Locator, Page, Route, expect, sync_playwright

SETUP = json.loads(sys.argv[1])
ORIGIN = "http://" + SETUP["coordinator"]["POMONA_COORDINATOR_HTTP"]
MODEL = "smollm2-135m-instruct"
MARKUP = "<script>alert(1)</script>"
STREAMS = 6
# Of 20 ms each: the answers outlast the looks at them.
STREAM_TOKENS = 2000
# Only a failing test reaches it, however slow the machine is.
TIMEOUT_S = 90
LAST_COPY = {"model": MARKUP, "bytes": 5 << 30, "nodes": ["mini-9"], "copying_to": None, "blocked": "no room"}
problems: list[str] = []


def pomona(*arguments: str, on: str = "coordinator") -> Any:
    out = subprocess.check_output([SETUP["pomona"], "--json", *arguments], env=os.environ | SETUP[on], timeout=TIMEOUT_S)
    return json.loads(out) if out.startswith((b"{", b"[")) else None


def complete(tokens: int, key: str = "none", tier: str = "flex") -> None:
    body = {"model": MODEL, "prompt": "Chapter one", "max_tokens": tokens, "service_tier": tier}
    request = urllib.request.Request(f"{ORIGIN}/v1/completions", json.dumps(body).encode(), {"x-api-key": key})
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10 * TIMEOUT_S).read()


def open_page(browser: Browser, link: str) -> Page:
    page = browser.new_context(viewport={"width": 1100, "height": 640}).new_page()
    page.context.set_default_timeout(1000 * TIMEOUT_S)
    own = link.split("#")[0]
    page.on("request", lambda sent: None if sent.url.startswith(own) else problems.append(sent.url))
    page.on("pageerror", lambda error: problems.append(str(error)))
    page.on("console", lambda line: problems.append(line.text) if "Content Security" in line.text else None)
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto(link)
    return page


def show(page: Page, view: str) -> Locator:
    page.get_by_role("link", name=view).press("Enter")
    expect(page).to_have_title(f"{view} · Pomona")
    return page.locator("main")


def audit(page: Page, picture: str = "") -> None:
    """Checks the view on a dark phone and on a light desktop."""
    if picture and (folder := os.environ.get("POMONA_TEST_SCREENSHOTS")):
        page.screenshot(path=Path(folder, f"{picture}.png"))
    for width in (360, 1100):
        page.emulate_media(color_scheme="dark" if width == 360 else "light")
        page.set_viewport_size({"width": width, "height": 640})
        found = Axe().run(page)
        assert found.violations_count == 0, found.generate_report()
        assert page.evaluate("document.documentElement.scrollWidth") <= width, page.title()


def tools_get_their_settings(page: Page) -> None:
    expect(page.get_by_text("ready", exact=True)).to_be_visible()
    chats = ("Claude Code", "Codex", "OpenCode", "Continue", "aider", "SDKs", "Zed", "VS Code", "Neovim with llama.vim")
    expected = {tool: [ORIGIN, MODEL] for tool in chats} | {
        "Continue's completion": [ORIGIN, "alias qwen2.5-coder"],
        "Neovim with minuet": [ORIGIN, "alias qwen2.5-coder"],
        "Xcode": [f"Port: {ORIGIN.rsplit(':', 1)[1]}"],
        "Cursor": [MODEL, "cannot stay on your laptop"],
        "Open WebUI": [ORIGIN],
    }
    for tool, texts in expected.items():
        settings = page.locator("section", has=page.get_by_role("heading", name=tool, exact=True))
        for text in texts:
            expect(settings).to_contain_text(text)
    audit(page)


def a_hot_laptop_hands_over(page: Page) -> None:
    pomona("fallback", "set", "batch=laptop,rack")
    view = show(page, "Running")
    with ThreadPoolExecutor(STREAMS) as clients:
        answers = clients.map(complete, [STREAM_TOKENS] * STREAMS)
        expect(view.locator(".lane", has_text="laptop-4")).to_contain_text(f"{STREAMS} batch")
        Path(SETUP["readings"]).write_text('{"power_watts": 60}')
        # First, because arrows fade.
        expect(view.locator(".arrows g")).to_have_count(STREAMS)
        expect(view.locator(".lane", has_text="mini-7")).to_contain_text(f"{STREAMS} batch")
        expect(view.locator(".lane", has_text="laptop-4")).not_to_contain_text("batch")
        expect(view).to_contain_text(re.compile(r"\d{3}tokens a second"))
        audit(page, "running")
        expect(show(page, "Macs").locator("article", has_text="laptop-4")).to_contain_text(
            re.compile(r"shedding.*60\sWof 45\sW \(scripted\)")
        )
        audit(page, "macs")
        Path(SETUP["readings"]).write_text('{"power_watts": 14}')
        list(answers)
    expect(show(page, "Requests").get_by_role("row", name="mini-7 moved from laptop-4")).to_have_count(STREAMS)
    audit(page)
    steps = show(page, "Timeline").get_by_role("row", name="laptop-4 shedding")
    expect(steps.filter(has_text="batch gets no time").first).to_be_visible()
    audit(page)


def a_model_is_pinned(page: Page) -> None:
    view = show(page, "Models")
    expect(view.get_by_text("loaded", exact=True)).to_have_count(2)
    view.get_by_role("button", name="Why not elsewhere?").click()
    view.get_by_role("button", name="Pin to mini-7").click()
    expect(view.get_by_role("button", name="Unpin from mini-7")).to_be_visible()
    assert pomona("plan", "show")["models"][0]["policy"]["pins"] == ["mini-7"]
    view.get_by_label("Replicas").fill("many")
    view.get_by_role("button", name="Place").click()
    expect(view.get_by_role("status")).to_contain_text("whole number")
    audit(page)


def a_batch_shows_its_progress_and_cost(page: Page) -> None:
    view = show(page, "Batches")
    expect(view).to_contain_text("There is no batch yet")
    body = {"model": MODEL, "prompt": "Chapter one", "max_tokens": 3}
    line = {"method": "POST", "url": "/v1/completions", "body": body}
    lines = (json.dumps(line | {"custom_id": str(nth)}) for nth in range(3))
    file: FilePayload = {"name": "<img src=x>.jsonl", "mimeType": "text/plain", "buffer": "\n".join(lines).encode()}
    uploaded = page.request.post(f"{ORIGIN}/v1/files", multipart={"purpose": "batch", "file": file})
    assert uploaded.ok, uploaded.text()
    job = {"input_file_id": uploaded.json()["id"], "endpoint": "/v1/completions", "completion_window": "24h"}
    assert page.request.post(f"{ORIGIN}/v1/batches", data=job).ok
    cells = view.get_by_role("row", name=file["name"]).get_by_role("cell")
    expect(cells.nth(1)).to_contain_text("completed")
    # Scripted readings are no measurement.
    machine, unknown = re.compile(r"(mini-7|laptop-4): \d"), "\N{EN DASH}"
    expect(cells).to_contain_text(["no key", "completed", "3 of 3", machine, "9 generated", unknown, unknown])
    expect(view.locator("img")).to_have_count(0)
    audit(page)

    def measured(route: Route) -> None:
        usage = {"joules": 9e6, "own_joules": 7.2e6, "metered_tokens": 1}
        route.fulfill(json=[route.fetch().json()[0] | usage])

    page.route("**/admin/batches", measured)
    expect(cells.nth(5)).to_contain_text(re.compile(r"2,500\sWhfor \d+ % of the tokens"))
    expect(cells.nth(6)).to_have_text(unknown)
    view.get_by_label("Price of a kWh").fill("0.3")
    page.keyboard.press("Enter")
    expect(cells.nth(6)).to_have_text("0.60")
    page.unroute_all(behavior="wait")


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button).press("Enter")


def a_rented_mac_comes_and_goes(page: Page) -> None:
    view = show(page, "Macs")
    view.get_by_label("Name").fill(MARKUP)
    view.get_by_label("Role").select_option("rented")
    view.get_by_label("Hours").fill("3")
    press(page, "Create token")
    pomona(*view.locator("pre").inner_text().removesuffix(" --service").split()[1:], on="newcomer")
    with subprocess.Popen([SETUP["pomona"], "node"], env=os.environ | SETUP["newcomer"], stderr=subprocess.DEVNULL) as node:
        try:
            expect(view).to_contain_text(f"arrived {MARKUP}")
            expect(view).not_to_contain_text("pomona join")
            expect(show(page, "Rented").get_by_role("row", name=MARKUP)).to_contain_text(re.compile(r"2 h 5\d min"))
            view.get_by_label("Hours to add").fill("2")
            press(page, "Extend")
            expect(view.get_by_role("row", name=MARKUP)).to_contain_text(re.compile(r"4 h 5\d min"))
            expect(view.locator("script")).to_have_count(0)
            press(page, "Drain")
            expect(view.get_by_role("button", name="Undo drain")).to_be_focused()
            audit(page)
            page.route("**/last-copies", lambda route: route.fulfill(json={"last_copies": [LAST_COPY]}), times=1)
            with page.expect_event("dialog") as question:
                press(page, "Evict")
            assert f"The last copy of {MARKUP} (5\xa0GiB) will be lost" in question.value.message
            expect(view).to_contain_text("No Mac is rented")
        finally:
            node.terminate()


def await_status(page: Page, key: str, status: int) -> None:
    """An endpoint learns of a changed key a moment after the page."""
    deadline = time.monotonic() + TIMEOUT_S
    while page.request.get(f"{ORIGIN}/v1/models", headers={"x-api-key": key}).status != status:
        assert time.monotonic() < deadline, f"the key never got status {status}"
        page.wait_for_timeout(100)


def a_key_is_created_and_rotated(page: Page) -> str:
    view = show(page, "Keys")
    for label, value in (("Name", "ci"), ("Requests a minute", "60"), ("Tokens a day", "5000")):
        view.get_by_label(label, exact=True).fill(value)
    page.keyboard.press("Enter")
    expect(view.get_by_role("region", name="New secret")).to_be_focused()
    first = view.locator("pre").inner_text()
    view.get_by_label("Grace period").fill("0")
    press(page, "Rotate ci")
    expect(view.locator("pre")).not_to_have_text(first)
    key = view.locator("pre").inner_text()
    audit(page)
    await_status(page, key, 200)
    await_status(page, first, 401)
    show(page, "Usage")
    expect(show(page, "Keys")).not_to_contain_text(key)
    return key


def chat_names_the_machine(page: Page) -> None:
    view = show(page, "Chat")
    view.get_by_label("Message").fill(MARKUP + "\n." * 40)
    page.keyboard.press("Enter")
    expect(view.locator(".answer")).to_be_in_viewport()
    expect(view.locator(".answer")).to_contain_text(re.compile(r"mini-7.{20}", re.DOTALL))
    view.get_by_role("button", name="Stop").click()
    expect(view.locator(".prompt")).to_contain_text(MARKUP)
    audit(page)


def a_key_sees_its_own_part(browser: Browser, operator: Page) -> None:
    key = a_key_is_created_and_rotated(operator)
    expect(show(operator, "Usage").get_by_role("region", name="Keys")).to_contain_text("0 of 60")
    complete(3, key, "priority")
    expect(operator.get_by_role("region", name="Totals").get_by_role("row", name="ci 1")).to_contain_text("Wh")
    audit(operator)
    page = open_page(browser, f"{ORIGIN}/#requests")
    page.get_by_label("API key").fill(key)
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(show(page, "Usage")).to_contain_text("5 of 5,000")
    expect(show(page, "Macs")).to_contain_text("pomona page")
    assert page.evaluate("import('/page/files/state.js').then(({state}) => state.macs)") == []
    assert page.request.get(f"{ORIGIN}/page/admin/keys", headers={"x-api-key": key}).status == 401
    show(operator, "Keys")
    press(operator, "Revoke ci")
    expect(page.locator("header")).to_contain_text("guest")
    expect(page.get_by_role("button")).to_have_count(0)
    page.close()


def other_ways_in_are_refused(browser: Browser, operator: Page, used_link: str) -> None:
    page = open_page(browser, used_link)
    expect(page.get_by_role("status")).to_contain_text("used already")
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


def a_node_manages_itself_until_it_gets_a_grant(browser: Browser) -> None:
    page = open_page(browser, pomona("page", on="laptop")["link"])
    view = show(page, "Macs")
    expect(view).to_contain_text("mini-7")
    press(page, "Manage laptop-4")
    expect(view.get_by_role("button")).to_have_text(["Manage", "Drain", "Set", "Default", "None"])
    view.get_by_label("Budget (W)").fill("50")
    page.keyboard.press("Enter")
    expect(view).to_contain_text(re.compile(r"of 50\sW"))
    audit(page)
    expect(show(page, "Models").get_by_role("button")).to_have_text(["Why not elsewhere?", "Pull"])
    pomona("operator", "add", "ann", "--node", "laptop-4")
    page.reload()
    show(page, "Macs")
    for button in ("Manage mini-7", "Cordon mini-7", "Uncordon mini-7"):
        press(page, button)
    expect(view.get_by_role("status")).to_have_text("mini-7 takes new models and requests.")
    page.close()


def a_second_tab_shares_the_session(operator: Page) -> None:
    """The tab also stands for a coordinator without `whoami`, and for a cluster with warnings."""
    page = operator.context.new_page()
    page.route("**/whoami", lambda route: route.fulfill(status=404))
    status = {"not_ready": ["`coder` cannot answer"], "last_copies": [LAST_COPY]}
    page.route("**/admin/status", lambda route: route.fulfill(json=status))
    page.goto(f"{ORIGIN}/#macs")
    expect(page.get_by_role("region", name="Warnings")).to_contain_text(
        f"not ready coder cannot answer.at risk The last copy of {MARKUP} (5 GiB) is on mini-9, and is not being copied: no room."
    )
    press(page, "Manage mini-7")
    expect(page.get_by_role("button")).to_have_text(["Manage", "Manage", "Drain", "Cordon", "Create token"])
    page.close()


def a_model_is_pulled(page: Page) -> None:
    assert page.request.post(f"{ORIGIN}/page/pulls/team/pulled", headers={"origin": ORIGIN}).status == 401
    view = show(page, "Models")
    assert page.request.delete(f"{ORIGIN}/page/pulls", headers={"origin": ORIGIN}).status == 401
    view.get_by_label("Name on Hugging Face").fill("team/stalled")
    view.get_by_role("button", name="Pull", exact=True).click()
    view.get_by_role("button", name="Cancel").click()
    expect(view).to_contain_text("the pull was interrupted")
    for name, outcome in (("../up", "is not a name"), ("team/typo", "check the name"), ("team/pulled", "stored team/pulled")):
        view.get_by_label("Name on Hugging Face").fill(name)
        view.get_by_role("button", name="Pull", exact=True).click()
        expect(view).to_contain_text(outcome)
    expect(view.get_by_role("heading", name="team/pulled")).to_be_visible()
    expect(show(page, "Usage").get_by_role("region", name="Month").get_by_role("row", name="ci 1")).to_be_visible()


def the_timeline_keeps_what_is_over(page: Page) -> None:
    steps = show(page, "Timeline").get_by_role("row", name="laptop-4 shedding")
    expect(steps.first).to_contain_text("shedding: normal", timeout=3000 * TIMEOUT_S)
    expect(steps.filter(has_text="batch gets no time").first).to_be_visible()


def time_frames(page: Page) -> None:
    """Feeds the page 20 events a second about 200 copies of a real node, and times script, layout and paint."""
    for view in ("Macs", "Running"):
        show(page, view)
        frames = page.evaluate("""async () => {
          const { state, receive } = await import("/page/files/state.js");
          Object.defineProperty(document, "hidden", { value: true, configurable: true });
          document.dispatchEvent(new Event("visibilitychange"));
          const [mac] = state.macs, frames = [];
          for (let nth = 0; nth < 100; nth++) {
            const report = (id) => ({ ...mac.report, watts: (id + nth) % 60, at_ms: 50 * nth });
            const nodes = [...Array(200).keys()].map((id) => ({ ...mac, id, name: `mac-${id}`, report: report(id) }));
            const endpoint = { ...state.endpoint, now_s: state.endpoint.now_s + 5 };
            const pause = new Promise((done) => setTimeout(done, 50));
            const began = new Promise((done) => requestAnimationFrame(() => done(performance.now())));
            receive({ endpoint, cluster: { nodes } });
            const start = await began;
            await new Promise((done) => setTimeout(done));
            frames.push(performance.now() - start);
            await pause;
          }
          return frames.sort((a, b) => a - b);
        }""")
        expect(page.locator(".mac, .lane")).to_have_count(200)
        print(f"{view} with 200 nodes: a frame takes {frames[50]:.0f} ms, {frames[95]:.0f} ms at p95")
        # Beside other tests the time says nothing.
        assert frames[95] <= 50 or "POMONA_TEST_SCREENSHOTS" not in os.environ


with sync_playwright() as playwright:
    expect.set_options(timeout=1000 * TIMEOUT_S)
    chromium = playwright.chromium.launch(executable_path=shutil.which(SETUP["browser"]), args=["--no-proxy-server"])
    invitation = pomona("page")["link"]
    tab = open_page(chromium, invitation)
    tools_get_their_settings(tab)
    a_hot_laptop_hands_over(tab)
    a_model_is_pinned(tab)
    a_batch_shows_its_progress_and_cost(tab)
    a_rented_mac_comes_and_goes(tab)
    chat_names_the_machine(tab)
    a_key_sees_its_own_part(chromium, tab)
    other_ways_in_are_refused(chromium, tab, invitation)
    a_node_manages_itself_until_it_gets_a_grant(chromium)
    a_second_tab_shares_the_session(tab)
    a_model_is_pulled(tab)
    the_timeline_keeps_what_is_over(tab)
    time_frames(tab)
    assert problems == []
