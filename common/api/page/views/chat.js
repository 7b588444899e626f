import { events, messageOf, request } from "../api.js";
import { h } from "../dom.js";
import { changed, nameOf } from "../state.js";
import { button, choice, form, hint, noModel } from "../widgets.js";

/** @typedef {{prompt: string, answer: string, reasoning: string, machine: string, error: string}} Turn */

/** @type {Turn[]} */
let turns = [];
/** @type {AbortController | null} */
let pending = null;

/** @type {View} */
export const chat = {
  label: "Chat",
  question: "Chat",
  openTo: "all",
  followsEnd: true,
  render: ({ models }) => [
    h(
      "div",
      { role: "log", "aria-busy": String(pending !== null) },
      turns.map(({ prompt, answer, reasoning, machine, error }) => [
        h("p", { class: "card message prompt" }, prompt),
        h(
          "div",
          { class: "card message answer" },
          hint(machine),
          reasoning && h("details", {}, h("summary", {}, "Reasoning"), reasoning),
          h("p", {}, answer),
          error && h("p", { class: "bad" }, error),
        ),
      ]),
    ),
    models.length === 0 && noModel(),
    form(
      send,
      choice("Model", { name: "model", required: true }, models),
      h("label", {}, "Message", h("textarea", { name: "prompt", required: true, onkeydown })),
      h("button", { disabled: pending !== null }, "Send"),
      h("button", { type: "button", disabled: !pending, onclick: () => pending?.abort() }, "Stop"),
      button("New chat", clear),
    ),
  ],
};

/** Enter sends, and Shift+Enter breaks the line. @param {Event} event */
function onkeydown(event) {
  const { key, shiftKey, isComposing } = /** @type {KeyboardEvent} */ (event);
  if (key !== "Enter" || shiftKey || isComposing) return;
  event.preventDefault();
  if (!pending) /** @type {HTMLTextAreaElement} */ (event.target).form?.requestSubmit();
}

function clear() {
  pending?.abort();
  turns = [];
  changed();
}

/** @param {Record<string, string>} values @param {HTMLFormElement} form */
async function send({ model, prompt }, form) {
  const earlier = turns.filter((turn) => turn.answer).flatMap((
    turn,
  ) => [{ role: "user", content: turn.prompt }, { role: "assistant", content: turn.answer }]);
  const body = {
    model,
    messages: [...earlier, { role: "user", content: prompt }],
    stream: true,
    stream_options: { include_usage: true },
  };
  const turn = { prompt, answer: "", reasoning: "", machine: "…", error: "" };
  const { signal } = pending = new AbortController();
  turns.push(turn);
  scrollTo(0, document.documentElement.scrollHeight);
  form.prompt.value = "";
  changed();
  try {
    await read(await request("POST", "v1/chat/completions", body, signal), turn);
  } catch (error) {
    if (!signal.aborted) turn.error = messageOf(error);
  }
  pending = null;
  changed();
}

/** @param {Response} response @param {Turn} turn */
async function read(response, turn) {
  const first = response.headers.get("x-pomona-node");
  turn.machine = first ? nameOf(first) : `cloud ${response.headers.get("x-pomona-cloud")}`;
  for await (const event of events(response)) {
    if (event.error) throw new Error(event.error.message);
    turn.answer += event.choices[0]?.delta.content ?? "";
    turn.reasoning += event.choices[0]?.delta.reasoning_content ?? "";
    const last = event.pomona?.[0]?.node;
    if (last && last !== first) turn.machine += `, then ${nameOf(last)}`;
    changed();
  }
}
