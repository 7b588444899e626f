"""The Models view: placement, and a model's way from the search to its removal."""

from playwright.sync_api import Locator, Page, expect

from harness import MARKUP, MODEL, ORIGIN, audit, pomona, press, show

AT_HUB = "team/pulled"


def a_model_is_pinned(page: Page) -> None:
    view = show(page, "Models")
    model = view.get_by_role("article", name=MODEL)
    expect(model).to_contain_text("tokens of context")
    expect(model.get_by_role("link")).to_contain_text(["mini-7"])
    expect(model.get_by_text("loaded", exact=True).nth(1)).to_be_visible()
    model.get_by_role("button", name="Why not elsewhere?").click()
    model.get_by_role("button", name="Pin to mini-7").click()
    expect(model.get_by_role("button", name="Unpin from mini-7")).to_be_visible()
    planned = {one["name"]: one for one in pomona("plan", "show")["models"]}
    assert planned[MODEL]["policy"]["pins"] == ["mini-7"]
    audit(page)
    model.get_by_role("button", name="Settings").click()
    model.get_by_label("Replicas").fill("many")
    model.get_by_role("button", name="Place").click()
    expect(view.get_by_role("status")).to_contain_text("whole number")
    model.get_by_role("button", name="Settings").click()


def a_model_is_found_pulled_and_removed(page: Page) -> None:
    for method, path in (("POST", f"pulls/{AT_HUB}"), ("DELETE", "pulls"), ("POST", "search")):
        assert page.request.fetch(f"{ORIGIN}/page/{path}", method=method, headers={"origin": ORIGIN}).status == 401
    view = show(page, "Models")
    the_built_in_list_is_filtered(page, view)
    pulls_by_name_fail_or_are_cancelled(page, view)

    view.get_by_role("searchbox").fill("team")
    page.keyboard.press("Enter")
    refused = view.get_by_role("row", name="team/markup")
    expect(refused).to_contain_text(MARKUP)
    expect(refused).to_contain_text("cannot run")
    expect(refused.get_by_role("button")).to_have_count(0)
    expect(view.locator("script")).to_have_count(0)
    found = view.get_by_role("row", name=AT_HUB)
    expect(found).to_contain_text("MiB")
    found.get_by_role("button", name="Pull").click()
    expect(view.get_by_role("group", name="Pull")).to_contain_text(f"ready {AT_HUB} was pulled to")
    expect(found.get_by_text("pulled", exact=True)).to_be_visible()

    model = view.get_by_role("article", name=AT_HUB)
    an_alias_comes_and_goes(page, model)
    pomona("model", "alias", "stranded", AT_HUB)
    questions: list[str] = []
    page.once("dialog", lambda dialog: questions.append(dialog.message))
    model.get_by_role("button", name=f"Remove {AT_HUB}").click()
    expect(view.get_by_role("status")).to_contain_text("is removed")
    assert "Clients that ask for stranded get 404" in questions[0], questions
    pomona("model", "alias", "stranded", "--remove")
    expect(model).to_have_count(0)
    expect(view.get_by_role("group", name="Pull")).to_have_count(0)
    assert AT_HUB not in [one["name"] for one in pomona("list")]


def the_built_in_list_is_filtered(page: Page, view: Locator) -> None:
    results = view.get_by_role("region", name="Models to pull")
    expect(results.get_by_role("row", name="Qwen3.5-9B")).to_contain_text("5.6\N{NO-BREAK SPACE}GiB")
    audit(page, "models")
    press(page, "Embeddings")
    expect(results).not_to_contain_text("Qwen")
    expect(results.get_by_role("row", name="all-MiniLM-L6-v2").locator(".fit").first).to_contain_text("256")
    view.get_by_role("button", name="All", exact=True).click()


def pulls_by_name_fail_or_are_cancelled(page: Page, view: Locator) -> None:
    def pull(name: str) -> None:
        view.get_by_label("name on Hugging Face").fill(name)
        view.get_by_role("button", name="Pull by name").click()

    pull("team/stalled")
    press(page, "Cancel the pull")
    expect(view).to_contain_text("The pull of team/stalled has stopped")
    for name, outcome in (("../up", "is not a name"), ("team/typo", "check the name")):
        pull(name)
        expect(view).to_contain_text(outcome)


def an_alias_comes_and_goes(page: Page, model: Locator) -> None:
    model.get_by_role("button", name="Settings").click()
    model.get_by_role("textbox", name="Alias").fill("coder-*")
    page.keyboard.press("Enter")
    expect(model.get_by_role("listitem")).to_contain_text("coder-*")
    assert pomona("model", "alias")["aliases"]["coder-*"] == AT_HUB
    audit(page)
    press(page, "Remove the alias coder-*")
    expect(model.get_by_role("listitem")).to_have_count(0)
