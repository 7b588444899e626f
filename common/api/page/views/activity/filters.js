// Narrows the list of requests by text and by the values of its columns.

import { h } from "../../dom.js";
import { changed } from "../../state.js";
import { button, field } from "../../widgets.js";

const FACETS = /** @type {const} */ (["Model", "Mac", "Class", "From", "Outcome"]);

/** @typedef {Record<(typeof FACETS)[number], string[]> & {id: string}} Facets The values by which a request is found. */

let text = "";
/** @type {Map<(typeof FACETS)[number], string>} */
const chosen = new Map();

/** @param {Facets} facets */
export function matches(facets) {
  const all = Object.values(facets).flat().join(" ").toLowerCase();
  const hasWords = text.toLowerCase().split(/\s+/).every((word) => all.includes(word));
  return hasWords && [...chosen].every(([facet, value]) => facets[facet].includes(value));
}

/** @param {Facets[]} all Of every request, also those that do not match. */
export function filterForm(all) {
  /** @param {Event} event */
  const oninput = (event) => {
    text = /** @type {HTMLInputElement} */ (event.target).value;
    changed();
  };
  return h(
    "form",
    { role: "search", "aria-label": "Filters", onsubmit: (event) => event.preventDefault() },
    field("Search", { type: "search", value: text, oninput }),
    FACETS.map((facet) => select(facet, all.flatMap((facets) => facets[facet]))),
    (text !== "" || chosen.size > 0) && button("Clear filters", clear),
  );
}

/** @param {(typeof FACETS)[number]} facet @param {string[]} values */
function select(facet, values) {
  /** @param {Event} event */
  const onchange = (event) => {
    const { value } = /** @type {HTMLSelectElement} */ (event.target);
    if (value) chosen.set(facet, value);
    else chosen.delete(facet);
    changed();
  };
  const current = chosen.get(facet) ?? "";
  // The chosen value stays on offer after its last request has left the list.
  const options = [...new Set(["", current, ...values])].sort().map((value) =>
    h("option", { key: value, value, selected: value === current }, value || "All")
  );
  return h("label", {}, facet, h("select", { name: facet, onchange }, options));
}

function clear() {
  text = "";
  chosen.clear();
  const form = /** @type {HTMLFormElement} */ (document.querySelector("form[role=search]"));
  for (const select of form.querySelectorAll("select")) select.value = "";
  // The button that has the focus is about to go.
  form.querySelector("input")?.focus();
  changed();
}
