// Parts that several views use.

import { h } from "./dom.js";
import { time, words } from "./format.js";
import { report } from "./state.js";

/** @param {...Child} text */
export const hint = (...text) => h("p", { class: "hint" }, text);

export const noModel = () => hint("There is no model yet: ", h("a", { href: "#models" }, "add one"), ".");

/** @param {string} word @param {string} tone */
export const badge = (word, tone) => h("span", { class: `badge ${tone}` }, word);

/** @param {string} text @param {() => unknown} onclick @param {string} [subject] */
export const button = (text, onclick, subject) =>
  h("button", { type: "button", onclick, "aria-label": subject && `${text} ${subject}` }, text);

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
    submit(Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, String(value).trim()])), form);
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
export function copyable(text, subject) {
  /** @param {Event} event */
  const onclick = (event) => {
    getSelection()?.selectAllChildren(/** @type {Node} */ (/** @type {Node} */ (event.target).previousSibling));
    // Browsers have no clipboard API on plain HTTP to another machine.
    const copied = navigator.clipboard?.writeText(text) ?? Promise.reject("Selected: copy it with your keyboard.");
    report(copied, "Copied.");
  };
  return h(
    "div",
    { class: "code" },
    h("pre", {}, text),
    h("button", { onclick, "aria-label": `Copy ${subject}` }, "Copy"),
  );
}

/**
 * Draws the last `spanS` seconds before `endS`, with a dashed line at the limit.
 * @param {string} label @param {Point[]} points @param {{endS: number, spanS: number, limit?: number | null}} axes
 */
export function sparkline(label, points, { endS, spanS, limit }) {
  const top = 1.1 * Math.max(1, limit ?? 0, ...points.map(([, value]) => value));
  /** @param {number} value */
  const y = (value) => Math.round(100 - 100 * value / top);
  const line = h("polyline", { points: points.map(([atS, value]) => `${spanS + atS - endS},${y(value)}`).join(" ") });
  const props = { viewBox: `0 0 ${spanS} 100`, preserveAspectRatio: "none", role: "img", "aria-label": label };
  return h("svg", { class: "spark", ...props }, limit != null && h("path", { d: `M0 ${y(limit)}H${spanS}` }), line);
}

/**
 * One word for a machine, its tone and its reason.
 * @param {Mac} mac
 * @returns {[string, string, string]}
 */
export function condition({ approved, presence, lease, availability, stalled, shed, report, comfort_watts }) {
  if (!approved) return ["unapproved", "warn", "It waits for pomona node approve."];
  if (presence === "away") return ["away", "", "It sleeps, or is out of reach."];
  if (presence === "lost") return ["lost", "bad", "It has no connection to this coordinator."];
  if (presence === "suspected") return ["silent", "warn", "Its report is late, so it gets no new work."];
  if (lease?.evicting) return ["leaving", "warn", "It deletes what it has of the cluster."];
  if (stalled) {
    return ["stalled", "bad", `${stalled.requests} batch requests wait: ${stalled.reason}; ${stalled.next}.`];
  }
  if (typeof availability === "object") {
    if (report?.models === 0) return ["drained", "warn", "It has no model, and takes none."];
    return ["draining", "warn", `Its models leave by ${time(availability.Draining.until_s)}.`];
  }
  if (shed && shed.level !== "normal") return ["shedding", "warn", `Level “${words(shed.level)}”: ${shed.reason}.`];
  if (availability === "Cordoned") return ["cordoned", "warn", "It takes nothing new."];
  if ((report?.watts ?? 0) > (comfort_watts ?? Infinity)) {
    return ["hot", "warn", "It draws more than its power budget."];
  }
  if (report?.blocked) return ["preparing", "warn", report.blocked];
  if (!report?.models) return ["empty", "", "It has no model loaded."];
  return report.classes.some((of) => of.running > 0)
    ? ["working", "good", "It answers requests."]
    : ["idle", "good", "It is ready for requests."];
}
