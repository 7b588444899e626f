"""The overview of simulated teams: the map at three sizes, the spans of charts, and the picture of README."""

import math
import re
from itertools import product

from playwright.sync_api import Page, expect

from harness import DESKTOP_PX, PHONE_PX, PICTURES, audit, press, set_look, show
from simulation import CLASSES, Json, feed, flow, mac, moves, open_simulated

HOUR = 17
# On either side of the width at which the map gets its arrows.
WIDTHS_PX = (PHONE_PX, 999, 1000, DESKTOP_PX)
PREFILLS = [
    {"model": "qwen3.5-9b", "progress": {"done": 25_000, "tokens": 100_000, "left_ms": 74_500}},
    {"model": "gpt-oss-20b", "progress": {"done": 0, "tokens": 900, "left_ms": None}},
]
WITH_PULL = """async (pull) => {
  const { state, receive } = await import("/page/files/state.js");
  receive({ endpoint: { ...state.endpoint, pull }, cluster: null });
}"""
# Every piece of text and every arrow's label, as far as it is visible; and the badges that a card cuts off.
FAULTS = """(map) => {
  const boxes = [...map.querySelectorAll("svg g rect")].map((rect) => [rect.parentNode, rect.getBoundingClientRect()]);
  const texts = document.createTreeWalker(map, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const range = new Range(), text = texts.currentNode;
    range.selectNode(text);
    if (!text.parentNode.closest("svg")) boxes.push(...[...range.getClientRects()].map((box) => [text, box]));
  }
  const common = (a, b) => {
    const [left, top] = [Math.max(a.left, b.left), Math.max(a.top, b.top)];
    const [right, bottom] = [Math.min(a.right, b.right), Math.min(a.bottom, b.bottom)];
    return { left, top, right, bottom, width: right - left, height: bottom - top };
  };
  const faults = [];
  const labels = boxes.map(([node, whole]) => {
    let box = whole;
    for (let outer = node.parentNode; outer !== map; outer = outer.parentNode) {
      if (getComputedStyle(outer).overflow === "hidden") box = common(box, outer.getBoundingClientRect());
    }
    const isShortened = getComputedStyle(node.parentNode).textOverflow === "ellipsis";
    const isCut = box.height < whole.height - 1 || (!isShortened && box.width < whole.width - 1);
    if (isCut) faults.push(`${node.textContent} is cut off`);
    return { node, box };
  });
  labels.forEach((one, nth) => labels.slice(0, nth).forEach((other) => {
    const { width, height } = common(one.box, other.box);
    const covers = one.node !== other.node && width > 0.5 && height > 0.5;
    if (covers) faults.push(`${one.node.textContent} covers ${other.node.textContent}`);
  }));
  return faults;
}"""


def team(size: int, is_crowded: bool) -> Json:
    """Mostly laptops. If crowded, all have long names, and send every class to all others."""
    suffix = " of the platform team in the office in Wolverhampton West" if is_crowded else ""
    rack = [f"mini-{nth}{suffix}" for nth in range(max(2, size // 3))]
    laptops = [f"laptop-{nth}{suffix}" for nth in range(size - len(rack))]
    names, hot = laptops + rack, laptops[0]
    nodes = [
        mac(name, "rack" if name in rack else "laptop", (nth % 3, 0, nth % 2), "shedding" if name == hot else "")
        for nth, name in enumerate(names)
    ]
    moved = moves(hot, rack[0], "interactive", 1) + moves(hot, rack[1], "interactive", 3)
    if is_crowded:
        load = [{"class": of, "running": 16, "waiting": 10, "tokens": 400} for of in CLASSES]
        for node in nodes:
            node["report"] |= {"classes": load, "loaded": ["mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit"]}
        for node in nodes[::2]:
            node["prefills"] = PREFILLS
        flows = [flow(*link, 1 + nth % 9) for nth, link in enumerate(product([None, *names], names, CLASSES))]
        moved += moves(rack[0], hot, "batch", 12) + moves(rack[0], rack[1], "batch", 2)
    else:
        # With three Macs, the middles of these arrows coincide.
        sources = enumerate([None, *laptops])
        flows = [flow(source, rack[nth % len(rack)], CLASSES[nth % 3], 1 + nth % 4) for nth, source in sources]
        flows += [flow(hot, name, "interactive", 3) for name in rack[:2]]
    return {"nodes": nodes, "flows": flows, "moves": moved}


def no_label_of_the_map_covers_another(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    region = page.get_by_role("region", name="Map")
    for size, is_crowded in product((3, 12, 30), (False, True)):
        cluster = team(size, is_crowded)
        feed(page, cluster, HOUR)
        expect(region.get_by_role("heading", level=2)).to_contain_text(f"{size} Macs")
        # Every Mac has its name on the map.
        expect(region.locator("a[href^='#macs/']")).to_have_count(size)
        answers = len(cluster["moves"]) + sum(one["requests"] for one in cluster["flows"] if one["from"] != one["to"])
        for width in WIDTHS_PX:
            set_look(page, (width, "light"))
            expect(region.get_by_role("list" if width < 1000 else "img")).to_be_visible()
            faults = region.evaluate(FAULTS)
            assert faults == [], (size, is_crowded, width, faults)
            assert page.evaluate("document.documentElement.scrollWidth") <= width, (size, is_crowded, width)
            labels = region.locator("svg text, .routes .badge, .legend span").all_text_contents()
            counts = (int(count.replace(",", "")) for count in re.findall(r"\d[\d,]*", " ".join(labels)))
            assert sum(counts) == answers, (answers, labels)
    audit(page)
    page.close()


def prefills_show_on_the_map_and_the_macs_page(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    feed(page, {"nodes": [mac("mini-1", "rack", (2, 0, 0)) | {"prefills": PREFILLS}], "flows": [], "moves": []}, HOUR)
    card = page.locator(".place.mac")
    gauge = card.locator(".gauge", has_text="Prefill")
    expect(gauge).to_have_text("Prefill: 25 %, 75 s left")
    expect(gauge.locator("rect")).to_have_attribute("width", "25%")
    assert card.evaluate("(card) => card.scrollHeight <= card.clientHeight"), "the card overflows"

    card.get_by_role("link").press("Enter")
    expect(page.locator(".mac-models .gauge")).to_have_text(
        ["Prefill: 25 % of 100,000 tokens, 75 s left", "Prefill: 0 % of 900 tokens"]
    )
    page.close()


def a_pulls_step_is_no_file(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    feed(page, {"nodes": [], "flows": [], "moves": []}, HOUR)
    pull = show(page, "Models").get_by_role("group", name="Pull")
    for file, doing in (("checking", "checking"), ("config.json", "downloading config.json")):
        page.evaluate(WITH_PULL, {"model": "coder", "is_running": True, "progress": {"file": file}})
        expect(pull.locator("label")).to_have_text(f"coder: {doing}")
    page.close()


def only_power_with_a_budget_has_a_bar(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    nodes = [mac("macbook-1", "laptop", (0, 0, 0)), mac("mini-1", "rack", (0, 0, 0))]
    feed(page, {"nodes": nodes, "flows": [], "moves": []}, HOUR)
    for view in ("Overview", "Macs"):
        gauges = show(page, view).locator(".gauge")
        expect(gauges.filter(has_text=re.compile(r"of 30\sW")).locator("rect")).to_have_attribute("width", "20%")
        without_budget = gauges.filter(has_text="no budget")
        expect(without_budget).to_be_visible()
        expect(without_budget.locator("svg")).to_have_count(0)
    page.close()


def cards_drop_publishers(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    loaded = ["a/coder", "b/coder", "mlx-community/Qwen3.5-9B-4bit", "tiny"]
    feed(page, {"nodes": [mac("mini-1", "rack", (0, 0, 0), loaded=loaded)], "flows": [], "moves": []}, HOUR)
    expect(page.get_by_title(", ".join(loaded))).to_have_text("a/coder, b/coder, Qwen3.5-9B-4bit, tiny")
    page.close()


def a_coordinators_mac_needs_no_token(operator: Page) -> None:
    page = open_simulated(operator, lambda _: 0, HOUR)
    page.on("dialog", lambda dialog: dialog.accept())
    page.route("**/admin/nodes/desk", lambda route: route.fulfill(json={"changed": True}))
    feed(page, {"nodes": [mac("desk", "rack", (0, 0, 0)) | {"coordinator": 1}], "flows": [], "moves": []}, HOUR)
    page.locator(".place.mac").get_by_role("link").press("Enter")
    press(page, "Remove desk")
    for advice in (page.get_by_role("status"), page.get_by_role("region", name="Membership")):
        expect(advice).to_contain_text("pomona doctor")
        expect(advice).not_to_contain_text("token")
    page.close()


def charts_fit_the_time_with_data(operator: Page) -> None:
    for first, end, expected in (
        (13, 16, ["1:00 PM", "2:30 PM", "4:00 PM"]),
        (9, 9.25, ["8:15 AM", "8:45 AM", "9:15 AM"]),
        (0, 0.25, ["12:00 AM", "12:30 AM", "1:00 AM"]),
        (0, 0, ["4:00 PM", "4:30 PM", "5:00 PM"]),
    ):
        page = open_simulated(operator, lambda hour, span=(first, end): int(span[0] <= hour < span[1]), HOUR)
        expect(page.get_by_role("region", name="Today").locator("figure p span")).to_have_text(expected * 3)
        page.close()
    page = open_simulated(operator, lambda hour: int(hour % (10 * 24) == 12 and hour > 10 * 24), HOUR)
    bars = show(page, "Keys").get_by_role("img", name="Requests a day").locator("rect")
    expect(bars).to_have_count(2)
    # Of 1,000 units, the first and the last of eleven days.
    assert [round(float(bar.get_attribute("x") or "") * 11 / 1000) for bar in bars.all()] == [0, 10]
    page.close()


def working_day(hour: float) -> int:
    """Requests in a quarter of an hour, with a peak before lunch and one after it."""
    peaks = 90 * math.exp(-((hour - 10.5) ** 2) / 2) + 120 * math.exp(-((hour - 15.2) ** 2) / 3)
    return round(8 + peaks * (1 + math.sin(9 * hour) / 6)) if hour >= 8 else 0


def a_team_at_work_is_pictured(operator: Page) -> None:
    nodes = [
        mac("macbook-1", "laptop", (1, 0, 0), "hot", watts=41),
        mac("macbook-2", "laptop", (1, 0, 0), chip="Apple M3 Max"),
        mac("mini-1", "rack", (3, 0, 2)),
        mac("mini-2", "rack", (0, 2, 3)),
        mac("studio", "rack", (2, 0, 8), chip="Apple M3 Ultra", loaded=["qwen3.5-9b", "gpt-oss-20b"]),
    ]
    flows = [
        flow("macbook-1", "mini-1", "interactive", 3),
        flow("macbook-2", "mini-2", "background", 2),
        flow(None, "mini-1", "batch", 2),
        flow(None, "mini-2", "batch", 3),
        flow(None, "studio", "batch", 8),
        flow(None, "studio", "interactive", 2),
    ]
    cluster = {"nodes": nodes, "flows": flows, "moves": moves("macbook-1", "mini-1", "interactive", 2)}
    page = open_simulated(operator, working_day, HOUR)
    feed(page, cluster, HOUR, "Simulated: these Macs and all their figures are made up.")
    today = page.get_by_role("region", name="Today")
    expect(today.get_by_role("img", name="at most")).to_have_count(3)
    expect(page.get_by_role("status")).to_contain_text("Simulated")
    height = today.evaluate("(charts) => Math.ceil(charts.getBoundingClientRect().bottom)")
    page.set_viewport_size({"width": DESKTOP_PX, "height": height})
    if PICTURES:
        page.get_by_role("region", name="Map").screenshot(path=f"{PICTURES}/map.png")
    audit(page, "overview")
    page.close()
