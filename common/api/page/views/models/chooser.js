// Good models and those of the hub, each with the machines that it fits.

import { messageOf, request } from "../../api.js";
import { h } from "../../dom.js";
import { compact, count, number, size } from "../../format.js";
import { changed, state } from "../../state.js";
import { badge, button, empty, field, form, hint, panel, primary, table, withCode } from "../../widgets.js";
import { pullState, start, tokens } from "./pull.js";

/**
 * The JSON of `pomona model search`.
 * @typedef {{is_cluster: boolean, machines: Machines[], models: Found[], hub_error: string | null}} Results
 * @typedef {{label: string, names: string[]}} Machines
 * @typedef {{machines: number, context: number | null, tokens_per_s: number | null, is_measured: boolean,
 *   first_token_s: number | null}} Fit
 * @typedef {{name: string, is_built_in: boolean, note: string | null, runs: boolean | null, for: string[],
 *   bytes: number | null, downloads: number | null, fits: Fit[] | null, destination: string | null}} Found
 */

const PURPOSES = {
  "": "All",
  chat: "Chat",
  agents: "Agents",
  completion: "Completion",
  images: "Images",
  embeddings: "Embeddings",
};
/** Kinds of machine beside one model. */
const MAX_FITS = 4;
const MAX_NAMES_IN_TITLE = 20;

const query = { words: "", purpose: "" };
/** @type {{key: string, isRunning: boolean, results?: Results, error?: string}} */
let search = { key: "", isRunning: false };
let running = new AbortController();

/** Searches again when the query has changed, or a machine or the endpoint has come or gone. */
function refresh() {
  const key = JSON.stringify([query, state.isConnected, state.macs.filter(({ report }) => report).length]);
  if (key === search.key) return;
  running.abort();
  const { signal } = running = new AbortController();
  search = { key, isRunning: true, results: search.results };
  request("POST", "page/search", { words: query.words, for: query.purpose || null }, signal)
    .then(async (response) => ({ results: await response.json() }))
    .catch((error) => ({ error: messageOf(error) }))
    .then((outcome) => {
      if (signal.aborted) return;
      search = { key, isRunning: false, ...outcome };
      changed();
    });
}

/** @param {Partial<typeof query>} change */
function ask(change) {
  Object.assign(query, change);
  // The same words again retry a hub that failed.
  search.key = "";
  changed();
}

/** @param {Pull | null} pull @param {string[]} known The cluster's models. */
export function chooser(pull, known) {
  refresh();
  const { results, error, isRunning } = search;
  const isBusy = Boolean(pull?.is_running);
  return panel(
    "Add a model",
    h("div", { class: "controls" }, purposes(), searchForm()),
    pull?.model && pullState(pull, known),
    error && h("p", {}, badge("failed", "bad"), " ", withCode(error)),
    isRunning && (query.words || !results) && hint("Searching…"),
    results?.hub_error && h(
      "p",
      {},
      badge("no hub", "warn"),
      withCode(` The hub cannot be searched (${results.hub_error}), so only built-in models are shown.`),
    ),
    results && h("div", { class: "results", "aria-busy": String(isRunning) }, list(results, known, isBusy)),
    form(
      ({ model }) => start(model),
      field("Or pull by its name on Hugging Face", {
        name: "model",
        placeholder: "OWNER/MODEL",
        size: 32,
        required: true,
      }),
      h("button", { disabled: isBusy }, "Pull by name"),
    ),
  );
}

const purposes = () =>
  h(
    "div",
    { class: "purposes", role: "group", "aria-label": "Task" },
    Object.entries(PURPOSES).map(([purpose, label]) =>
      h("button", { "aria-pressed": String(purpose === query.purpose), onclick: () => ask({ purpose }) }, label)
    ),
  );

function searchForm() {
  /** An emptied field brings the built-in list back. @param {Event} event */
  const oninput = (event) => !(/** @type {HTMLInputElement} */ (event.target).value) && ask({ words: "" });
  const props = { name: "words", type: "search", maxlength: 200, value: query.words, autocomplete: "off", oninput };
  return form(
    ({ words }) => ask({ words }),
    h("input", { ...props, "aria-label": "Search the hub", placeholder: "Search the hub" }),
    button("Search", null),
  );
}

/** @param {Results} results @param {string[]} known @param {boolean} isBusy */
function list({ models, machines, is_cluster }, known, isBusy) {
  if (models.length === 0) return empty("No model matches", "Try fewer words, or another task.");
  const sorted = models.toSorted((a, b) => Number(!a.fits?.length) - Number(!b.fits?.length));
  const rows = sorted.map((model) => [
    about(model),
    size(model.bytes),
    fits(model, machines),
    known.includes(model.name) ? badge("pulled", "good") : model.runs !== false && pullButton(model, isBusy),
  ]);
  return [
    table("Models to pull", ["Model", "Size", "Fits, with context and speed", "Pull"], rows, ""),
    hint(
      !is_cluster && "No node is connected, so models are judged on the machine that serves this page. ",
      "Figures are for a model alone on a machine. A speed with ~ is an estimate from the chip's memory bandwidth.",
    ),
  ];
}

/** @param {Found} model */
function about(model) {
  const tags = [...model.for, model.downloads !== null && `${compact(model.downloads)} downloads`];
  return [h("h3", {}, model.name), hint(model.note), hint(tags.filter(Boolean).join(" · "))];
}

/** @param {Found} model @param {Machines[]} machines */
function fits({ fits, runs }, machines) {
  if (runs === false) return badge("cannot run", "bad");
  if (!fits) return badge("unknown", "");
  if (fits.length === 0) return badge("too large", "warn");
  const rows = fits.slice(0, MAX_FITS).map((fit) => {
    const { label, names } = machines[fit.machines];
    const speed = fit.tokens_per_s === null ? "–" : `${fit.is_measured ? "" : "~"}${number(fit.tokens_per_s, "tok/s")}`;
    const wait = fit.first_token_s && `An agent's first prompt takes about ${number(fit.first_token_s, "s")}`;
    const title = names.length === 1 ? label : names.slice(0, MAX_NAMES_IN_TITLE).join(", ");
    return h(
      "p",
      { class: "fit" },
      h("span", { title }, names.length === 1 ? names[0] : `${names.length} × ${label}`),
      h("span", { title: "Usable context in tokens" }, fit.context === null ? "–" : tokens(fit.context)),
      h("span", { title: wait }, speed),
    );
  });
  return [rows, fits.length > MAX_FITS && hint(`and ${count(fits.length - MAX_FITS, "smaller kind")}`)];
}

/** @param {Found} model @param {boolean} isBusy */
function pullButton({ name, fits, destination }, isBusy) {
  const onclick = () =>
    (fits?.length !== 0 || confirm(`${name} fits no connected machine. Download it to this page's machine anyway?`)) &&
    start(name);
  const { props } = (destination ? primary : button)("Pull", onclick, name);
  return h("button", { ...props, disabled: isBusy, title: destination && `To ${destination}` }, "Pull");
}
