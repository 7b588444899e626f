"""The chat: on the cluster's echo engine, on a node that says `chat_script.json`, and on a tiny model that sees."""

import base64
import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from playwright.sync_api import Browser, Locator, Page, Route, expect

from harness import (
    MARKUP,
    MODEL,
    SETUP,
    TIMEOUT_S,
    audit,
    open_page,
    pomona,
    press,
    show,
)

SCRIPT = json.loads(Path(__file__).with_name("chat_script.json").read_text())
PICTURE = Path(__file__).parents[3] / "node/engine/tests/vision/qwen3_5_mlx/a.png"
COMPLETIONS = "**/v1/chat/completions"
QUESTION = "How should my client retry when the server is busy?"
CODE = "def delay(attempt: int) -> float:\n    return random.uniform(0, min(30, 0.5 * 2**attempt))"

# Transactions run in order, so this one sees every write that the page has begun.
STORED = """(damage) => new Promise((resolve) => {
  indexedDB.open("chat").onsuccess = ({ target }) => {
    const store = target.result.transaction("records", "readwrite").objectStore("records");
    for (const [key, record] of damage) store.put(record, key);
    const all = store.getAll();
    store.transaction.oncomplete = () => resolve(JSON.stringify(all.result));
    target.result.close();
  };
})"""
HAND_OVER = """(field, [kind, name, data]) => {
  const files = new DataTransfer();
  files.items.add(new File([Uint8Array.from(atob(data), (c) => c.charCodeAt())], name, { type: "image/png" }));
  const options = { bubbles: true, cancelable: true, clipboardData: files, dataTransfer: files };
  field.dispatchEvent(kind === "paste" ? new ClipboardEvent(kind, options) : new DragEvent(kind, options));
}"""


def open_chat(browser: Browser, machine: str) -> Page:
    page = open_page(browser, f"http://{SETUP[machine]['POMONA_NODE_HTTP']}/#chat")
    expect(page.get_by_role("button", name="Send")).to_be_enabled()
    return page


def ask(page: Page, text: str) -> Locator:
    """Returns the answer, which may still grow."""
    expect(page.get_by_role("button", name="Send")).to_be_enabled()
    before = page.locator(".answer").count()
    page.get_by_label("Message").fill(text)
    page.keyboard.press("Enter")
    return page.locator(".answer").nth(before)


def ask_and_finish(page: Page, text: str) -> Any:
    """Returns the request's messages."""
    with page.expect_request(COMPLETIONS) as sent:
        expect(ask(page, text).get_by_role("button", name="Retry")).to_be_visible()
    return json.loads(sent.value.post_data or "")["messages"]


def wait_until(page: Page, what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not holds():
        assert time.monotonic() < deadline, what
        page.wait_for_timeout(100)


def stored(page: Page, *damage: object) -> str:
    return str(page.evaluate(STORED, list(damage)))


def reload(page: Page) -> None:
    stored(page)
    page.reload()
    expect(page.get_by_label("Message")).to_be_visible()


def pasted(page: Page) -> str:
    field = page.get_by_label("Message")
    field.press("ControlOrMeta+v")
    text = field.input_value()
    field.clear()
    return text


def chat_names_the_machine(page: Page) -> None:
    """On the echo engine, whose answers outlast these steps."""
    view = show(page, "Chat")
    view.get_by_label("Model").select_option(MODEL)
    answer = ask(page, MARKUP + "\n." * 40)
    expect(answer).to_be_in_viewport()
    expect(answer.locator(".markdown")).to_contain_text(re.compile(r".{20}", re.DOTALL))
    expect(answer.locator(".figures")).to_contain_text(re.compile(r"on (mini-7|laptop-4) · TTFT"))
    expect(view.get_by_role("button", name="Send")).to_have_count(0)
    press(page, "Stop")
    expect(answer).to_contain_text("You stopped this answer.")
    expect(view.locator(".prompt")).to_contain_text(MARKUP)
    expect(view.get_by_label("Message")).to_be_in_viewport()

    press(page, "Retry")
    expect(answer).not_to_contain_text("You stopped")
    wait_until(page, "the running answer is saved", lambda: re.search(r'"running","text":"[^"]', stored(page)))
    reload(page)
    expect(answer).to_contain_text("The answer was interrupted")
    expect(answer.locator(".markdown")).not_to_be_empty()
    audit(page)


def viewers_have_chats_of_their_own(browser: Browser) -> None:
    page = open_chat(browser, "laptop")
    page.get_by_label("Model").select_option(MODEL)
    ask(page, "A guest's question")
    press(page, "Stop")
    guest_prompt = page.locator(".prompt", has_text="A guest's question")
    key = {"authorization": "Bearer " + pomona("key", "create", "chat")["key"]}
    models = f"http://{SETUP['laptop']['POMONA_NODE_HTTP']}/v1/models"
    wait_until(page, "the key is known", lambda: page.request.get(models, headers=key).ok)
    for credentials, prompts in ((key, 0), ({}, 1)):
        page.evaluate("(text) => sessionStorage.credentials = text", json.dumps(credentials))
        reload(page)
        expect(guest_prompt).to_have_count(prompts)
    pomona("key", "revoke", "chat")
    page.close()


def markdown_is_drawn_and_copied(page: Page) -> None:
    expect(page.get_by_text("Ask your Macs anything")).to_be_visible()
    press(page, "System prompt")
    page.get_by_role("textbox", name="System prompt").fill("Be brief.")
    press(page, "System prompt")
    messages = ask_and_finish(page, QUESTION)
    assert messages == [{"role": "system", "content": "Be brief."}, {"role": "user", "content": QUESTION}]
    answer = page.locator(".answer")
    expect(answer.get_by_role("heading")).to_have_text("Back off, with jitter")
    expect(answer.get_by_role("columnheader")).to_have_text(["Status", "Retry", "Attempts"])
    expect(answer.locator(".listing")).to_contain_text("python")
    expect(answer.locator("summary")).to_contain_text("Reasoned for")
    expect(answer.get_by_text("They want the short version")).to_be_hidden()
    audit(page, "chat")

    press(page, "Copy code")
    wait_until(page, "the code is copied", lambda: pasted(page) == CODE)
    # As on plain HTTP to another machine.
    page.evaluate("delete Navigator.prototype.clipboard")
    press(page, "Copy answer")
    text = SCRIPT[0]["say"].split("</think>")[1].strip()
    wait_until(page, "the answer is copied", lambda: pasted(page) == text)


def markup_in_an_answer_stays_text(page: Page) -> None:
    messages = ask_and_finish(page, "Show some markup")
    assert [message["role"] for message in messages] == ["system", "user", "assistant", "user"]
    answer = page.locator(".markdown").last
    expect(answer.get_by_role("link")).to_have_text(["[image] pixel", "mail"])
    expect(answer.get_by_role("link").first).to_have_attribute("rel", "noopener noreferrer")
    expect(answer).to_contain_text(MARKUP)
    expect(answer.locator("img, script")).to_have_count(0)
    expect(answer.get_by_role("checkbox", checked=True)).to_have_count(1)
    audit(page)


def a_chat_outlasts_reloads_and_faults(page: Page) -> None:
    other = page.context.new_page()
    other.route("**/page/markdown", lambda route: route.fulfill(status=404))
    other.goto(page.url)
    expect(other.locator(".markdown").first).to_contain_text("## Back off")
    ask_and_finish(other, "Fail halfway")
    stored(other)
    other.close()
    expect(page.locator(".answer").last).to_contain_text(re.compile("The first half.*a planted fault"))

    remote = {"text": "", "images": [{"name": "remote", "url": "http://127.0.0.1:1/stored.png"}]}
    damaged = [None, {"kind": "prompt", "id": "1"}, {"kind": "prompt", "id": "2", "value": remote}]
    stored(page, *[[["prompt", " guest", str(nth)], record] for nth, record in enumerate(damaged)])
    reload(page)
    expect(page.locator(".prompt")).to_have_text([QUESTION, "Show some markup", "Fail halfway"])
    expect(page.get_by_role("heading", name="Back off")).to_be_visible()

    page.evaluate("() => { window.confirm = () => false; }")
    press(page, "New chat")
    a_draft_outlasts_a_reload(page)
    expect(page.locator(".turn")).to_have_count(3)
    press(page, "New chat")
    expect(page.locator(".turn")).to_have_count(0)
    assert "Back off" not in stored(page)
    page.evaluate("() => { IDBObjectStore.prototype.put = () => { throw new DOMException('', 'QuotaExceededError') } }")
    assert ask_and_finish(page, "Hello") == [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Hello"},
    ]
    expect(page.get_by_text("will not survive a reload")).to_be_visible()


def a_draft_outlasts_a_reload(page: Page) -> None:
    page.get_by_label("Message").fill("Half a thought")
    page.locator("input[type=file]").set_input_files(PICTURE)
    expect(page.locator(".thumbnails img")).to_have_count(1)
    reload(page)
    expect(page.get_by_label("Message")).to_have_value("Half a thought")
    press(page, "Remove a.png")
    expect(page.locator(".thumbnails img")).to_have_count(0)


def a_double_click_sends_once(page: Page) -> None:
    """The second click comes when Stop has taken the place of Send, and before the answer."""
    held: list[Route] = []
    page.route(COMPLETIONS, lambda route: held.append(route))
    page.get_by_label("Message").fill(QUESTION)
    page.get_by_role("button", name="Send").click()
    page.get_by_role("button", name="Stop").hover()
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    wait_until(page, "the request is sent", lambda: held)
    held[0].continue_()
    expect(page.get_by_role("button", name="Retry")).to_be_visible()
    expect(page.locator(".answer")).to_contain_text(["Attempts"])
    expect(page.locator(".note")).to_have_count(0)
    assert len(held) == 1
    page.unroute(COMPLETIONS)
    press(page, "New chat")
    reload(page)
    expect(page.get_by_label("Message")).to_be_empty()


def a_long_prefill_shows_its_progress(page: Page) -> None:
    with page.expect_request(COMPLETIONS) as sent:
        gauge = ask(page, "A long prompt").locator(".gauge")
    assert sent.value.headers["x-pomona-progress"] == "true"
    expect(gauge).to_have_text(re.compile(r"Prefill: \d+ % of \d+\stokens, .+ left"))
    press(page, "Stop")
    expect(gauge).to_have_count(0)


def unusable_images_are_explained(page: Page) -> None:
    files = page.locator("input[type=file]")
    for name, kind, message in (
        ("notes.pdf", "application/pdf", "notes.pdf is not a PNG, JPEG, WebP or GIF image."),
        ("broken.png", "image/png", "broken.png is damaged"),
    ):
        files.set_input_files({"name": name, "mimeType": kind, "buffer": b"x"})
        expect(page.locator(".composer")).to_contain_text(message)
    files.evaluate("""(input) => {
      const files = new DataTransfer();
      files.items.add(new File([new Uint8Array(21 << 20)], "huge.png", { type: "image/png" }));
      input.files = files.files;
      input.dispatchEvent(new Event("change"));
    }""")
    expect(page.locator(".composer")).to_contain_text(re.compile(r"huge.png has 21\sMiB"))
    files.set_input_files(PICTURE)
    expect(page.locator(".composer")).to_contain_text("qwen3 is not known to see images.")
    expect(ask(page, "What is this?").locator(".bad")).to_contain_text("image")


def a_model_sees_an_image(page: Page) -> None:
    def shorten(route: Route) -> None:
        """Random weights never come to an end."""
        route.continue_(post_data=json.loads(route.request.post_data or "") | {"max_tokens": 8, "temperature": 0})

    page.route(COMPLETIONS, shorten)
    with page.expect_file_chooser() as chooser:
        press(page, "Attach image")
    chooser.value.set_files(PICTURE)
    data = base64.b64encode(PICTURE.read_bytes()).decode()
    for kind in ("paste", "drop"):
        page.get_by_label("Message").evaluate(HAND_OVER, [kind, f"{kind}.png", data])
        expect(page.get_by_role("img", name=f"{kind}.png")).to_be_visible()
        press(page, f"Remove {kind}.png")
    expect(page.locator(".thumbnails img")).to_have_count(1)
    audit(page)

    [message] = ask_and_finish(page, "What is this?")
    assert message["content"][0]["image_url"]["url"] == f"data:image/png;base64,{data}"
    reload(page)
    # The only note: an image that the model did not get would add one.
    expect(page.locator(".note")).to_have_text(["The answer was cut off at the length limit."])
    expect(page.locator(".figures")).to_contain_text(re.compile(r"qwen3_5_mlx on .+\stok/s · TTFT.+ · 8 tokens"))
    expect(page.get_by_role("img", name="a.png")).not_to_have_js_property("naturalWidth", 0)


def chat_steps(browser: Browser, operator: Page) -> None:
    chat_names_the_machine(operator)
    viewers_have_chats_of_their_own(browser)
    page = open_chat(browser, "scripted")
    a_double_click_sends_once(page)
    markdown_is_drawn_and_copied(page)
    markup_in_an_answer_stays_text(page)
    a_chat_outlasts_reloads_and_faults(page)
    a_long_prefill_shows_its_progress(page)
    unusable_images_are_explained(page)
    page.close()
    page = open_chat(browser, "vision")
    a_model_sees_an_image(page)
    page.close()
