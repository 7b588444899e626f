// What the page takes from the cluster's status: readiness, last copies, and a rented Mac's view of itself.

import { identity } from "./access.js";
import { h } from "./dom.js";
import { sentence, size } from "./format.js";
import { poll, SLOW_POLL_INTERVAL_MS, state } from "./state.js";
import { badge, withCode } from "./widgets.js";

/** Needs a session. */
export const clusterStatus = () => poll("status", SLOW_POLL_INTERVAL_MS).value;

/** A rented Mac may not read the overview, but finds itself in the status. */
export const visibleMacs = () =>
  identity()?.role === "rented"
    ? (clusterStatus()?.nodes ?? []).map((node) => ({ ...node, report: null }))
    : state.macs;

/** The warnings of `pomona status`; nothing while all is well. */
export function warnings() {
  const { not_ready = [], last_copies = [] } = clusterStatus() ?? {};
  const lines = [
    ...not_ready.map((reason) => h("p", {}, badge("not ready", "bad"), " ", withCode(sentence(reason)))),
    ...last_copies.map(lastCopy),
  ];
  return lines.length > 0 && h("section", { class: "card", "aria-label": "Warnings" }, lines);
}

/** @param {LastCopy} copy */
function lastCopy({ model, bytes, nodes, copying_to, blocked }) {
  const where = `The last copy of ${model} (${size(bytes)}) is on ${nodes.join(", ")}`;
  if (!blocked && copying_to) {
    return h("p", {}, badge("copying", "warn"), ` ${where}, and is being copied to ${copying_to}.`);
  }
  const why = blocked ? `, and is not being copied: ${blocked}` : "";
  return h("p", {}, badge("at risk", "bad"), " ", withCode(sentence(where + why)));
}
