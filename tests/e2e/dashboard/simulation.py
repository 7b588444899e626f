"""Made-up Macs and usage, which the page gets in place of its endpoint's. All figures are invented."""

from collections.abc import Callable
from typing import Any

from playwright.sync_api import Page, Route

from harness import ORIGIN, await_frame

Json = dict[str, Any]
CLASSES = ("interactive", "background", "batch")
GIB = 1 << 30
HOUR_S = 3600
# Stops the real events, as a hidden tab does. The second event gives the rates of tokens.
FEED = """async ({ cluster, hour, notice }) => {
  const { state, receive } = await import("/page/files/state.js");
  Object.defineProperty(document, "hidden", { value: true, configurable: true });
  document.dispatchEvent(new Event("visibilitychange"));
  const now_s = new Date().setHours(hour, 0, 0, 0) / 1000 - 1;
  const endpoint = { ...state.endpoint, now_s };
  const before = cluster.nodes.map((mac) => ({ ...mac, report: { ...mac.report, at_ms: 0, classes: [] } }));
  receive({ endpoint, cluster: { nodes: before } });
  receive({ endpoint, cluster: { ...cluster, moves: cluster.moves.map((move) => ({ ...move, at_s: now_s })) } });
  state.notice = notice;
}"""


def mac(name: str, role: str, running: tuple[int, int, int], state: str = "", **readings: Any) -> Json:
    """Its name is also its id. `running` counts the answers of each class."""
    loads = zip(CLASSES, running, strict=True)
    report = {
        "at_ms": 1000,
        "chip": "Apple M4 Pro",
        "watts": 6 + 7 * sum(running),
        "power_source": "smc",
        "memory_total": 48 * GIB,
        "memory_available": (24 - sum(running)) * GIB,
        "swap": 0,
        "battery": None,
        "models": 1,
        "loaded": ["qwen3.5-9b"],
        "classes": [{"class": of, "running": count, "waiting": 0, "tokens": 17 * count} for of, count in loads],
    }
    return {
        "id": name,
        "name": name,
        "role": role,
        "joined_s": 0,
        "approved": True,
        "lease": None,
        "state": state or ("working" if any(running) else "idle"),
        "availability": "Open",
        "comfort_watts": 30 if role == "laptop" else None,
        "report": report | readings,
    }


def flow(source: str | None, target: str, of: str, requests: int) -> Json:
    """The source `None` is the team's endpoint."""
    return {"from": source, "to": target, "class": of, "requests": requests}


def moves(source: str, target: str, of: str, count: int) -> list[Json]:
    return [{"from": source, "to": target, "class": of}] * count


def open_simulated(operator: Page, requests_at: Callable[[float], int], until_hour: int) -> Page:
    """Opens a tab whose usage has `requests_at(hours since its start)` in each step, until that hour of today."""

    def answer(route: Route) -> None:
        since_s, step_s = map(int, route.request.url.split("/")[-2:])
        now_s = page.evaluate("(hour) => new Date().setHours(hour, 0, 0, 0) / 1000", until_hour)
        buckets = [bucket(at_s, requests_at((at_s - since_s) / HOUR_S)) for at_s in range(since_s, now_s, step_s)]
        counts = [one["requests"] for one in buckets]
        total = bucket(since_s, sum(counts)) | {"ttft_p50_ms": 310, "ttft_p95_ms": 940}
        route.fulfill(json={"step_s": step_s, "total": total, "buckets": buckets})

    page = operator.context.new_page()
    page.route("**/admin/usage/series/**", answer)
    page.route("**/admin/attention", lambda route: route.fulfill(json={"items": []}))
    page.goto(ORIGIN)
    page.get_by_role("region", name="Map").wait_for()
    return page


def bucket(at_s: int, requests: int) -> Json:
    return {
        "at_s": at_s,
        "requests": requests,
        "prompt_tokens": 2400 * requests,
        "completion_tokens": 350 * requests,
        "ttft_p50_ms": 180 + requests + requests % 7 * 12 if requests else None,
        "joules": (380 + requests % 5 * 30) * requests if requests else None,
    }


def feed(page: Page, cluster: Json, hour: int, notice: str = "") -> None:
    page.evaluate(FEED, {"cluster": cluster, "hour": hour, "notice": notice})
    await_frame(page)
