// The pull that this endpoint runs: its start, its progress and its outcome.

import { request } from "../../api.js";
import { h } from "../../dom.js";
import { number, size } from "../../format.js";
import { changed, report } from "../../state.js";
import { badge, button, withCode } from "../../widgets.js";
import { acceptLosses } from "./losses.js";

/** Nodes report a pull's other steps in place of a file. */
const STEP = /^(checking|copying|unpacking)( |$)/;

/** A context as the manual writes it. @param {number} amount */
export const tokens = (amount) => amount < 10_000 ? number(amount) : `${number(Math.floor(amount / 1000))}k`;

/** The endpoint keeps its last pull for good, so a success is shown only by a page that started it or saw it run. */
let isWatched = false;
/** The outcome that the viewer has dismissed. */
let dismissed = "";
/** The model of the last pull, once the cluster has listed it. @type {string | null} */
let listed = null;

/** @param {string} model */
export function start(model) {
  const begin = async () => {
    if (!await acceptLosses({ change: "add", model }).catch(() => [])) return;
    dismissed = "";
    await request("POST", `page/pulls/${encodeURIComponent(model)}`);
    isWatched = true;
    listed = null;
  };
  return report(begin(), "");
}

/** @param {Pull} pull */
function dismiss(pull) {
  dismissed = JSON.stringify(pull);
  isWatched = false;
  changed();
}

/** @param {string} label @param {Partial<Progress>} progress */
export const bar = (label, { done = 0, total }) =>
  h(
    "label",
    { class: "bar" },
    h("span", {}, withCode(total ? `${label}, ${size(done)} of ${size(total)}` : label)),
    h("progress", total ? { max: total, value: done } : {}),
  );

/** @param {Pull} pull @param {string[]} known The cluster's models. */
export function pullState(pull, known) {
  if (pull.is_running) [isWatched, listed] = [true, null];
  else if (known.includes(pull.model ?? "")) listed = pull.model;
  // The model has been removed since.
  else if (listed === pull.model) isWatched = false;
  // A failure also concerns a viewer who comes back later.
  if (!isWatched && (!pull.error || dismissed === JSON.stringify(pull))) return null;
  const content = pull.is_running
    ? running(pull)
    : [h("p", {}, outcome(pull, known)), button("Dismiss", () => dismiss(pull))];
  return h("div", { class: "pull", role: "group", "aria-label": "Pull" }, content);
}

/** @param {Pull} pull */
function running({ model, progress, is_cancelled }) {
  const { stage, file, reason, node } = progress ?? {};
  const step = file && STEP.test(file) ? file : `${stage ?? "downloading"} ${file ?? ""}`.trim();
  const doing = reason ? `waiting (${reason})` : step;
  const label = progress ? `${model}${node ? ` on ${node}` : ""}: ${doing}` : `Asking the hub for ${model}…`;
  return [
    bar(is_cancelled ? `Cancelling the pull of ${model}…` : label, progress ?? {}),
    !is_cancelled && button("Cancel", () => report(request("DELETE", "page/pulls"), ""), "the pull"),
  ];
}

/** @param {Pull} pull @param {string[]} known */
function outcome({ model, progress, error, is_cancelled }, known) {
  if (error) return [badge("failed", "bad"), " ", withCode(error)];
  if (is_cancelled) return [badge("cancelled", ""), ` The pull of ${model} has stopped.`];
  if (progress?.stage === "ready") return [badge("ready", "good"), ` ${model} was pulled to ${progress.node}.`];
  if (progress?.reason) {
    return [badge("stored", "warn"), ` ${model} is on ${progress.node}, not loaded: `, withCode(progress.reason)];
  }
  const next = known.includes(model ?? "") ? "" : " It is listed once a node offers it.";
  return [badge("stored", "good"), ` ${model} was pulled to the machine that serves this page.${next}`];
}
