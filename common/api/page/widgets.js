// Parts that several views use.

import { outage } from "./access.js";
import { copyButton } from "./copy.js";
import { h } from "./dom.js";
import { count, duration, number, sentence, time, words } from "./format.js";

/** Labels of the actions that run. A label outlasts its element, which a redraw may reuse. @type {Set<string>} */
const running = new Set();

// The first click of a double click may put another button under the pointer: Stop for Send, Undo drain for Drain.
addEventListener("click", (event) => {
  if (event.detail < 2 || !(event.target instanceof HTMLButtonElement)) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });

/** Runs an action, unless one with this label still runs. @param {string} label @param {() => unknown} action */
export async function once(label, action) {
  if (running.has(label)) return;
  running.add(label);
  try {
    await action();
  } finally {
    running.delete(label);
  }
}

/** @param {...Child} text */
export const hint = (...text) => h("p", { class: "hint" }, text.map(withCode));

export const noModel = () => hint("There is no chat model: ", h("a", { href: "#models" }, "add one"), ".");

/** @param {string} word @param {string} tone */
export const badge = (word, tone) => h("span", { class: `badge ${tone}` }, word);

/**
 * @param {string} [kind]
 * @returns {(text: string, onclick: (() => unknown) | null, subject?: string) => VNode} Without `onclick` it submits.
 */
const buttonOf = (kind) => (text, onclick, subject) => {
  const label = subject && `${text} ${subject}`;
  const action = onclick && { type: "button", onclick: () => once(label ?? text, onclick) };
  return h("button", { class: kind, "aria-label": label, ...action }, text);
};

export const button = buttonOf();
export const primary = buttonOf("primary");
export const danger = buttonOf("danger");

/** @param {string} title @param {...Child} children */
export const panel = (title, ...children) =>
  h("section", { class: "card", "aria-label": title }, h("h2", {}, title), children);

/** @param {string} title @param {...Child} children */
export const empty = (title, ...children) => h("div", { class: "empty" }, h("strong", {}, title), children);

/** @param {string} label @param {Child} value @param {Child} [detail] */
export const stat = (label, value, detail) =>
  h("p", { class: "stat" }, h("span", {}, label), " ", h("b", {}, value), " ", h("small", {}, detail));

/** @param {Record<string, Child>} values */
export const facts = (values) =>
  h("dl", {}, Object.entries(values).map(([name, value]) => value && [h("dt", {}, name), h("dd", {}, value)]));

/**
 * A bar below a label, which has to state the values. Without a total there is no bar, which would read as zero.
 * @param {Child} label @param {number | null | undefined} used @param {number | null | undefined} total
 */
export function gauge(label, used, total, tone = "") {
  const percent = used && total ? Math.min(100, Math.ceil(100 * used / total)) : 0;
  return h(
    "div",
    { class: "gauge" },
    h("span", {}, label),
    total != null &&
      h("svg", { class: tone, "aria-hidden": "true" }, h("rect", { width: `${percent}%`, height: "100%" })),
  );
}

/** @param {Prefill} progress @param {boolean} [isShort] Leaves out the prompt's length. */
export function prefillGauge({ done, tokens, left_ms }, isShort) {
  const length = isShort ? "" : ` of ${count(tokens, "token")}`;
  const seconds = Math.ceil((left_ms ?? 0) / 1000);
  const left = left_ms === null ? "" : `, ${seconds < 120 ? number(seconds, "s") : duration(seconds)} left`;
  return gauge(`Prefill: ${Math.floor(100 * done / (tokens || 1))} %${length}${left}`, done, tokens);
}

/** Turns what a text quotes in backticks, as the API's messages do, into code. @param {Child} text @returns {Child} */
export const withCode = (text) =>
  typeof text === "string" ? text.split(/`([^`]+)`/).map((part, nth) => nth % 2 ? h("code", {}, part) : part) : text;

/** @param {string} text @param {boolean} isOpen @param {() => unknown} onclick @param {string} [subject] */
export const disclosure = (text, isOpen, onclick, subject) =>
  h(
    "button",
    { type: "button", onclick, "aria-expanded": String(isOpen), "aria-label": subject && `${text} ${subject}` },
    text,
  );

/** @param {string} label @param {Props} props */
export const field = (label, props) => h("label", {}, label, h("input", { autocomplete: "off", ...props }));

/** @param {string} label @param {Props} props @param {string[]} options @param {string} [chosen] */
export const choice = (label, props, options, chosen) =>
  h(
    "label",
    {},
    label,
    h("select", props, options.map((option) => h("option", { key: option, selected: option === chosen }, option))),
  );

/** @param {(values: Record<string, string>, form: HTMLFormElement) => unknown} submit @param {...Child} children */
export function form(submit, ...children) {
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const form = /** @type {HTMLFormElement} */ (event.target);
    const values = Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()]));
    const submitter = form.querySelector("button:not([type])");
    once(submitter?.ariaLabel ?? submitter?.textContent ?? "", () => submit(values, form));
  };
  return h("form", { onsubmit }, children);
}

/** @param {string} label @param {string[]} columns @param {Child[][]} rows @param {string} whenEmpty */
export function table(label, columns, rows, whenEmpty) {
  if (rows.length === 0) return hint(whenEmpty);
  const head = h("thead", {}, h("tr", {}, columns.map((column) => h("th", { scope: "col" }, column))));
  const body = h(
    "tbody",
    {},
    rows.map((cells) => h("tr", {}, cells.map((cell, nth) => h("td", { "data-column": columns[nth] }, cell)))),
  );
  return h("div", { class: "table", role: "region", "aria-label": label, tabindex: 0 }, h("table", {}, head, body));
}

/** @param {string} text @param {string} subject */
export const copyable = (text, subject) =>
  h("div", { class: "code" }, h("pre", {}, text), copyButton(text, subject, text));

/** @type {Record<string, string>} */
const TONES = {
  working: "good",
  idle: "good",
  here: "good",
  away: "",
  empty: "",
  lost: "bad",
  crashing: "bad",
  stalled: "bad",
};

/**
 * A machine's state, its tone and its reason.
 * @param {Mac} mac
 * @returns {[string, string, string]}
 */
export function condition({ state, state_reason, presence, stopped, refused, declines, availability }) {
  if (outage()) return ["unknown", "", ""];

  const name = state ?? presence;
  const reason = state_reason ? sentence(state_reason) : "";
  const hasDeadline = name === "draining" && typeof availability === "object";
  const deadline = hasDeadline ? ` The deadline is ${time(availability.Draining.until_s)}.` : "";
  if (refused) return ["refused", "bad", reason];
  if (declines && ["working", "idle"].includes(name)) return ["declining", "", reason];

  return [stopped && name === presence ? "stopped" : words(name), TONES[name] ?? "warn", reason + deadline];
}
