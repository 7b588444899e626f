// The form below the chat: message, images, model, temperature and system prompt.

import { h } from "../../dom.js";
import { changed } from "../../state.js";
import { hint, noModel } from "../../widgets.js";
import { send } from "./answer.js";
import { commit, modelOf } from "./conversation.js";
import { attach, IMAGE_TYPES, visionWarning } from "./images.js";

const COMPOSITION_KEY_CODE = 229;

/** @import { Conversation, Settings } from "./conversation.js" */

const MAX_SYSTEM_LENGTH = 500_000;
const UNSAVED = "The browser's storage is full or blocked, so this chat will not survive a reload.";

/** @param {Event} event */
const fieldOf = (event) => /** @type {HTMLInputElement} */ (event.target);

/** @param {string} text @param {(event: Event) => unknown} onclick @param {Props} [props] */
const quiet = (text, onclick, props) => h("button", { type: "button", class: "quiet", onclick, ...props }, text);

/** @param {Conversation} conversation @param {Endpoint} endpoint */
export function composer(conversation, endpoint) {
  const { models } = endpoint;
  const { draft, pending, problem, turns, isUnsaved } = conversation;
  const model = modelOf(conversation, models);
  const isElsewhere = !pending && turns.at(-1)?.answer.state === "running";
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const { text, images } = conversation.draft;
    if (!model || conversation.pending || isElsewhere || (!text.trim() && images.length === 0)) return;
    if (!send(conversation, model)) return;
    const message = /** @type {HTMLFormElement} */ (event.target).message;
    message.value = "";
    message.focus();
    scrollTo(0, document.documentElement.scrollHeight);
  };
  const warnings = [
    model && draft.images.length > 0 && visionWarning(model, models),
    isElsewhere && "Another tab is reading this answer.",
    isUnsaved && UNSAVED,
  ];
  return h(
    "form",
    { class: "composer", onsubmit },
    !model && whyNoModel(endpoint),
    h("p", { class: "bad", role: "alert" }, problem),
    h("p", { class: "warn", role: "status" }, warnings.filter(Boolean).join(" ")),
    h(
      "div",
      { class: "box" },
      conversation.showsSystem && systemField(conversation),
      draft.images.length > 0 && thumbnails(conversation),
      messageField(conversation),
      h(
        "div",
        { class: "controls" },
        model && modelField(conversation, models),
        model && temperatureField(conversation),
        tools(conversation),
        pending
          ? h("button", { key: "stop", type: "button", onclick: () => pending.abort() }, "Stop")
          : h("button", { class: "primary", disabled: !model || isElsewhere }, "Send"),
      ),
    ),
  );
}

/** @param {Endpoint} endpoint */
function whyNoModel({ key }) {
  const allowed = key?.terms.models ?? [];
  if (allowed.length === 0) return noModel();
  return hint(`There is no chat model among those that your key may use: ${allowed.join(", ")}.`);
}

/** @param {Conversation} conversation */
function messageField(conversation) {
  /** Enter sends, and Shift+Enter breaks the line. @param {Event} event */
  const onkeydown = (event) => {
    const { key, keyCode, shiftKey, isComposing } = /** @type {KeyboardEvent} */ (event);
    // Safari marks the Enter that ends a composition only by its code.
    if (key !== "Enter" || shiftKey || isComposing || keyCode === COMPOSITION_KEY_CODE) return;
    // A phone's keyboard has no other way to break a line.
    if (matchMedia("(pointer: coarse)").matches) return;
    event.preventDefault();
    fieldOf(event).form?.requestSubmit();
  };
  /** @param {Event} event */
  const onpaste = (event) => {
    const data = /** @type {ClipboardEvent} */ (event).clipboardData;
    // Office programs put a picture of copied text beside it.
    if (!data?.files.length || (data.getData("text/plain") && data.getData("text/html"))) return;
    event.preventDefault();
    attach(conversation, data.files);
  };
  /** @param {Event} event */
  const oninput = (event) => conversation.draft.text = fieldOf(event).value;
  const props = { name: "message", "aria-label": "Message", placeholder: "Write a message", rows: 2 };
  return h("textarea", { ...props, onkeydown, onpaste, oninput }, conversation.draft.text);
}

/** @param {Conversation} conversation @param {keyof Settings} name @returns {(event: Event) => void} */
const setter = (conversation, name) => (event) =>
  commit(conversation, { kind: "settings", value: { ...conversation.settings, [name]: fieldOf(event).value } });

/** @param {Conversation} conversation */
function systemField(conversation) {
  const props = {
    key: conversation.revision,
    "aria-label": "System prompt",
    placeholder: "System prompt: instructions for every answer",
    class: "system",
    rows: 2,
    maxlength: MAX_SYSTEM_LENGTH,
  };
  return h("textarea", { ...props, oninput: setter(conversation, "system") }, conversation.settings.system);
}

/** @param {Conversation} conversation @param {string[]} models */
function modelField(conversation, models) {
  const chosen = modelOf(conversation, models);
  // A list that the user has touched ignores `selected`, so it is made anew.
  const key = `${conversation.revision} ${models}`;
  const options = models.map((model) => h("option", { selected: model === chosen }, model));
  return h("select", { key, "aria-label": "Model", onchange: setter(conversation, "model") }, options);
}

/** An empty field leaves the model its own. @param {Conversation} conversation */
function temperatureField(conversation) {
  return h("input", {
    key: `temperature ${conversation.revision}`,
    type: "number",
    min: 0,
    max: 2,
    step: "any",
    class: "temperature",
    "aria-label": "Temperature",
    placeholder: "Temperature",
    value: conversation.settings.temperature,
    oninput: setter(conversation, "temperature"),
  });
}

/** @param {Conversation} conversation */
function tools(conversation) {
  const { showsSystem, settings, turns } = conversation;
  /** @param {Event} event */
  const onchange = (event) => {
    attach(conversation, fieldOf(event).files);
    // Otherwise the same file could not be chosen twice.
    fieldOf(event).value = "";
  };
  const toggleSystem = () => {
    conversation.showsSystem = !showsSystem;
    changed();
  };
  const clear = () => {
    if (confirm("Start a new chat? This one is deleted.")) commit(conversation, { kind: "clear" });
  };
  const system = { "aria-expanded": String(showsSystem), class: settings.system.trim() ? "quiet set" : "quiet" };
  return h(
    "div",
    { class: "tools" },
    h("input", { type: "file", name: "files", accept: IMAGE_TYPES.join(), multiple: true, hidden: true, onchange }),
    quiet("Attach image", (event) => fieldOf(event).form?.files.click()),
    quiet("System prompt", toggleSystem, system),
    quiet("New chat", clear, { disabled: turns.length === 0 }),
  );
}

/** @param {Conversation} conversation */
function thumbnails({ draft }) {
  const items = draft.images.map((image) => {
    const onclick = () => {
      draft.images = draft.images.filter((other) => other !== image);
      changed();
    };
    const remove = h("button", { type: "button", onclick, "aria-label": `Remove ${image.name}` }, "×");
    return h("li", {}, h("img", { src: image.url, alt: image.name }), remove);
  });
  return h("ul", { class: "thumbnails", "aria-label": "Attached images" }, items);
}
