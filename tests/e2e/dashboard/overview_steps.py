"""The overview: next steps, the live map, today's charts, what needs attention, and the settings of tools."""

import json
import os
import re
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from playwright.sync_api import Browser, Page, Route, expect

from harness import (
    MODEL,
    ORIGIN,
    PICTURES,
    SETUP,
    audit,
    await_frame,
    complete,
    open_page,
    pomona,
    show,
)
from macs_steps import a_hot_mac_shows_its_power

STREAMS = 6
# Of 20 ms each: the answers outlast the looks at them.
STREAM_TOKENS = 2000
MAX_FRAME_MS = 50
FRAME_TIMER = """async () => {
  const { state, receive } = await import("/page/files/state.js");
  Object.defineProperty(document, "hidden", { value: true, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
  const [mac] = state.macs, frames = [], ids = [...Array(200).keys()];
  for (let nth = 0; nth < 100; nth++) {
    const classes = (id) => [{ class: "batch", running: (id + nth) % 3, waiting: 0, tokens: id * nth }];
    const report = (id) => ({ ...mac.report, watts: (id + nth) % 60, at_ms: 50 * nth, classes: classes(id) });
    const role = (id) => id % 2 ? "rack" : "laptop";
    const nodes = ids.map((id) => ({ ...mac, id: `${id}`, name: `mac-${id}`, role: role(id), report: report(id) }));
    const flows = ids.map((id) => ({ from: `${id}`, to: `${(id + 2 * nth + 1) % 200}`, class: "batch", requests: 1 }));
    const endpoint = { ...state.endpoint, now_s: state.endpoint.now_s + 5 };
    const pause = new Promise((done) => setTimeout(done, 50));
    const began = new Promise((done) => requestAnimationFrame(() => done(performance.now())));
    receive({ endpoint, cluster: { nodes, flows } });
    const start = await began;
    await new Promise((done) => setTimeout(done));
    frames.push(performance.now() - start);
    await pause;
  }
  return frames.sort((a, b) => a - b);
}"""


def a_new_cluster_shows_next_steps_and_remedies(browser: Browser) -> None:
    page = open_page(browser, pomona("page", on="empty")["link"])
    step = page.get_by_role("region", name="Next step")
    expect(step).to_contain_text("add a Mac")
    audit(page)
    step.get_by_role("link", name="Add another Mac").click()
    page.get_by_label("Name").fill("mini-1")
    page.keyboard.press("Enter")
    pomona(*page.locator("pre", has_text="pomona join").inner_text().split()[1:-1], on="first")
    command = [SETUP["pomona"], "node"]
    with subprocess.Popen(command, env=os.environ | SETUP["first"], stderr=subprocess.DEVNULL) as node:
        try:
            expect(show(page, "Overview").locator("article", has_text="mini-1")).to_contain_text("No model loaded")
            step.get_by_role("link", name="Choose a model").click()
            expect(page).to_have_title("Models · Pomona")
        finally:
            node.terminate()
    items = show(page, "Overview").get_by_role("region", name="Needs attention").get_by_role("listitem")
    remedies = items.filter(has_text="mini-1 is stopped").locator("code")
    expect(remedies).to_have_text(["pomona up", "pomona up --service"])
    audit(page)
    page.close()


WITH_TWO_MODELS_AND_TLS = """async () => {
  const { connect } = await import("/page/files/views/connect.js");
  const { state } = await import("/page/files/state.js");
  const models = { models: ["demo", "large"], contexts: { demo: 8192, large: 65536 } };
  return JSON.stringify(connect({ ...state.endpoint, ...models, own_node: { origin: "https://desk.local:7710" } }));
}"""


def tools_get_their_settings(page: Page) -> None:
    expect(page.get_by_role("banner").get_by_role("link")).to_have_count(6)
    expect(page.get_by_text("ready", exact=True)).to_be_visible()
    drawn = page.evaluate(WITH_TWO_MODELS_AND_TLS)
    assert "pomona launch claude --model large" in drawn and "Root certificate" in drawn, drawn
    chats = ("Codex", "OpenCode", "Continue", "aider", "SDKs", "Zed", "VS Code", "Neovim with llama.vim")
    expected = {tool: [ORIGIN, MODEL] for tool in chats} | {
        "Continue's completion": [ORIGIN, "alias qwen2.5-coder"],
        "VS Code with llama.vscode": [ORIGIN],
        "Neovim with minuet": [ORIGIN, "alias qwen2.5-coder"],
        "Xcode": [f"Port: {ORIGIN.rsplit(':', 1)[1]}"],
        "Cursor": [MODEL, "cannot stay on your laptop"],
        "Open WebUI": [ORIGIN],
    }
    settings = page.get_by_role("region", name="Settings")
    expect(settings.locator("pre")).to_have_text([f"pomona launch claude --model {MODEL}"])
    settings.get_by_role("combobox", name="Tool").select_option("Codex")
    recipe = settings.locator("pre", has_text="base_url")
    expect(recipe).to_have_count(1)
    expect(recipe).to_be_hidden()
    for tool, texts in expected.items():
        settings.get_by_role("combobox", name="Tool").select_option(tool)
        await_frame(page)
        folded = settings.locator("details:not([open]) summary")
        if folded.count():
            folded.press("Enter")
        expect(settings.get_by_role("button", name=f"Copy settings for {tool}", exact=True)).to_be_visible()
        for text in texts:
            expect(settings.locator("pre, p", has_text=text).first).to_be_visible()


WITH_CONTEXT = """async ([context, output]) => {
  const { state, receive } = await import("/page/files/state.js");
  Object.defineProperty(document, "hidden", { value: true, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
  const limits = { contexts: { "m-8000": context }, output_limits: { "m-8000": output } };
  receive({ endpoint: { ...state.endpoint, models: ["m-8000"], ...limits }, cluster: null });
}"""


def settings_have_the_context_and_the_teams_address(operator: Page) -> None:
    team = "http://192.0.2.1:8000"
    page = operator.context.new_page()
    page.route("**/admin/status", lambda route: route.fulfill(json={"nodes": [], "team": {"url": f"{team}/v1"}}))
    page.goto(ORIGIN)
    settings = page.get_by_role("region", name="Settings")
    tool = settings.get_by_role("combobox", name="Tool")
    expect(settings).to_contain_text("usable context")
    printed = subprocess.check_output(
        [SETUP["pomona"], "launch", "codex", "--print"], env=os.environ | SETUP["coordinator"], text=True
    )
    limits = re.findall(r"(model_context_window|model_auto_compact_token_limit)=(\d+)", printed)
    assert len(limits) == 2, printed
    tool.select_option("Codex")
    expect(settings).to_contain_text(" ".join(f"{name} = {tokens}" for name, tokens in limits))

    for context, output in ((8191, 1023), (32_000, 4000), (1_048_576, 32_000)):
        page.evaluate(WITH_CONTEXT, [context, output])
        for name, expected in {
            "Codex": f"window = {context} model_auto_compact_token_limit = {context - output} ",
            "OpenCode": f'"m-8000": {{ "limit": {{ "context": {context}, "output": {output} }}',
            "Zed": f'"max_tokens": {context} }}',
            "VS Code": f'"maxInputTokens": {context - output}, "maxOutputTokens": {output} }}',
        }.items():
            tool.select_option(name)
            expect(settings).to_contain_text(expected)
            expect(settings).not_to_contain_text(re.compile("Replace|Elsewhere"))

    settings.get_by_role("combobox", name="Runs on").select_option("Another machine")
    for name, texts in {
        "Xcode": [f"URL: {team}"],
        "aider": [f"{team}/v1 OPENAI_API_KEY=YOUR_KEY"],
        "Codex": [f'base_url = "{team}/v1"', "no_proxy=192.0.2.1,", "CODEX_HOME=~/.codex-pomona codex", "Elsewhere"],
        "Claude Code": [f"--url '{team}'", "POMONA_API_KEY=YOUR_KEY", "invitation"],
    }.items():
        tool.select_option(name)
        for text in texts:
            expect(settings).to_contain_text(text)
        expect(settings).not_to_contain_text("127.0.0.1")
    audit(page)
    page.close()


def a_dead_endpoint_is_not_closed(operator: Page) -> None:
    dead, alive = "http://192.0.2.1:8000/v1", "http://192.0.2.2:8000/v1"
    unreachable = {"unknown_on": ["mini-1", "mini-2"], "down": {"mini-1": dead}}
    named = re.compile(rf"down The endpoint on mini-1 .* {re.escape(dead)}\.unknown mini-2 is unreachable")
    for team, keys, text, commands, urls in (
        ({"url": None}, [], "Closed", ["pomona key create NAME", "pomona listen --http"], []),
        ({"url": None}, [{"id": "1", "name": "ci"}], "Closed", ["pomona listen --http"], []),
        ({"url": None} | unreachable, [], named, [], []),
        ({"url": alive} | unreachable, [], named, [], [alive]),
    ):
        page = operator.context.new_page()
        for path, answer in (("status", {"nodes": [], "team": team}), ("keys", keys)):
            page.route(f"**/admin/{path}", answering(answer))
        page.goto(ORIGIN)
        card = page.get_by_role("region", name="The team's endpoint")
        expect(card).to_contain_text(text)
        expect(card.locator("code")).to_have_text(commands)
        expect(card.locator("pre")).to_have_text(urls)
        page.close()


def answering(body: object) -> Callable[[Route], None]:
    return lambda route: route.fulfill(body=json.dumps(body))


def a_hot_laptop_hands_over(page: Page) -> None:
    # An idle laptop opens few batch slots, so the rack would get the rest of the burst.
    pomona("fallback", "set", "batch=laptop")
    view = show(page, "Overview")
    complete(50, tier="priority")
    today = view.get_by_role("region", name="Today")
    expect(today).to_contain_text(re.compile(r"in [1-9]\d* request.*\d\sm?s .*median"))
    expect(view.get_by_role("img", name="Tokens in 15 minutes: at most")).to_be_visible()
    laptop, mini = (view.locator("article", has_text=name) for name in ("laptop-4", "mini-7"))
    with ThreadPoolExecutor(STREAMS) as clients:
        answers = clients.map(complete, [STREAM_TOKENS] * STREAMS)
        expect(laptop).to_contain_text(f"{STREAMS} batch")
        expect(view.get_by_role("img", name=f"{STREAMS} batch from the team's endpoint to laptop-4")).to_be_visible()
        pomona("fallback", "set", "batch=laptop,rack")
        set_watts(60)
        # First, because the arrows of moves fade.
        expect(view.get_by_role("img", name="batch moved from laptop-4 to mini-7")).to_be_visible()
        expect(mini).to_contain_text(re.compile(rf"{MODEL}\d+\stok/s{STREAMS} batch"))
        expect(laptop).to_contain_text(re.compile(r"shedding.*60\sW of 45\sW.*No requests"))
        audit(page)
        a_hot_mac_shows_its_power(page)
        set_watts(14)
        list(answers)


def set_watts(watts: int) -> None:
    script = Path(SETUP["readings"])
    script.write_text(json.dumps(json.loads(script.read_text()) | {"power_watts": watts}))


def time_frames(page: Page) -> None:
    """Feeds the page 20 events a second about 200 copies of a real node, and times script, layout and paint."""
    for view in ("Overview", "Macs"):
        show(page, view)
        frames = page.evaluate(FRAME_TIMER)
        expect(page.locator(".mac")).to_have_count(200)
        print(f"{view} with 200 nodes: a frame takes {frames[50]:.0f} ms, {frames[95]:.0f} ms at p95")
        # Beside other tests the time says nothing.
        assert frames[95] <= MAX_FRAME_MS or not PICTURES
