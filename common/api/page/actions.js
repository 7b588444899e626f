// Actions on a Mac, each offered only to a viewer who may take it.

import { may } from "./access.js";
import { admin } from "./api.js";
import { h } from "./dom.js";
import { count, duration, number } from "./format.js";
import { report } from "./state.js";
import { clusterStatus } from "./status.js";
import { listLosses, lossLine } from "./views/models/losses.js";
import { button, danger, field, form, hint, panel, primary } from "./widgets.js";

const DRAIN_S = 600;
const MAX_WATTS = 65_535;

/** Shows the words of a waiting Mac's key, so that the viewer can compare them first. @param {Mac} mac */
export function approval({ id, name, approved }) {
  if (approved || !may("POST", "nodes/{node}/approval")) return null;
  const words = clusterStatus()?.nodes.find((node) => node.id === id)?.words;
  const approve = () => report(admin("POST", `nodes/${id}/approval`), `${name} is approved.`);
  return panel(
    "Waiting for approval",
    words && h("p", {}, "Its key reads ", h("b", {}, words), "."),
    hint("Approve it only if ", h("code", {}, "pomona join"), " printed the same words on that Mac."),
    h("div", { class: "actions" }, primary("Approve", approve, name)),
  );
}

/** Drain, cordon, their undoing, and eviction. @param {Mac} mac @param {number} nowS */
export function availabilityActions(mac, nowS) {
  const { id, name, availability, lease } = mac;
  /** @param {unknown} change @param {string} outcome */
  const set = (change, outcome) => report(admin("PUT", `nodes/${id}/availability`, change), `${name} ${outcome}.`);
  const drain = () => set({ draining: { within_s: DRAIN_S } }, `will be drained within ${duration(DRAIN_S)}`);
  const cordon = () => set("cordoned", "gets no new models, and still answers requests");
  const uncordon = () => set("open", "takes new models and requests");
  const undoDrain = () => set("open", "is no longer draining");
  // The end of a lease drains a Mac again at once.
  const isEnding = lease && (lease.evicting || nowS >= lease.ends_s - lease.drain_s);
  const isDraining = typeof availability === "object";
  const mayDrain = may("PUT", "nodes/{node}/availability", mac) && !isEnding;
  const mayCordon = may("PUT", "nodes/{node}/availability") && !isEnding && !isDraining;
  const mayEvict = may("POST", "nodes/{node}/eviction") && lease && !lease.evicting;
  return h(
    "div",
    { class: "actions", key: id },
    mayDrain && (isDraining ? button("Undo drain", undoDrain, `of ${name}`) : button("Drain", drain, name)),
    mayCordon && (availability === "Open" ? button("Cordon", cordon, name) : button("Uncordon", uncordon, name)),
    mayEvict && danger("Evict", () => evict(mac), name),
  );
}

/** @param {Mac} mac */
async function evict(mac) {
  const { id, name } = mac;
  if (!confirm(`Delete all cluster data on ${name}, and revoke it?${await modelLosses(mac)}`)) return;
  const outcome = !mac.version
    ? `${name} is not connected, so nothing is deleted there until it runs again. It leaves within ten minutes.`
    : `${name} deletes its cluster data and leaves.`;
  await report(admin("POST", `nodes/${id}/eviction`), outcome);
}

/** Renames or removes a Mac. One with a lease is evicted instead, which also deletes its data. @param {Mac} mac */
export function membershipForm(mac) {
  const { id, name, lease } = mac;
  /** @param {Record<string, string>} change */
  const rename = (change) => report(admin("PATCH", `nodes/${id}`, change), `${name} is now called ${change.name}.`);
  return may("PATCH", "nodes/{node}") && form(
    rename,
    field("Name", { name: "name", required: true, value: name }),
    primary("Rename", null, name),
    may("DELETE", "nodes/{node}") && !lease && danger("Remove", () => remove(mac), name),
  );
}

/** @param {Mac} mac */
async function remove(mac) {
  const { id, name } = mac;
  const losses = await Promise.all([jobLosses(mac), modelLosses(mac)]);
  if (!confirm(`Remove ${name} from the cluster for good?${losses.join("")}`)) return;
  await report(admin("DELETE", `nodes/${id}`), `${name} is removed. ${wayBack(mac)}`);
}

/** How a removed Mac returns. `join` refuses a coordinator's machine. @param {Mac} mac */
export const wayBack = ({ coordinator }) =>
  coordinator === undefined
    ? "With a new token it joins as a new Mac."
    : "Its coordinator stays in the cluster. To add the Mac again, run `pomona doctor` on it and follow the advice.";

/** Lines for a question, about the models that would leave the cluster with a Mac. @param {Mac} mac */
const modelLosses = ({ id, address }) =>
  listLosses({ change: "remove_node", node: id }).then(
    (losses) => {
      const lost = losses.map((loss) => `\n${lossLine(loss)}`).join("");
      if (!address) return `${lost}\nIt is not connected, so other last copies may be unknown.`;
      return lost && `${lost}\nTo keep models, cancel and drain it first.`;
    },
    () => "\nCould not check whether it holds the last copy of a model.",
  );

/** Lines for a question, about what was submitted on a Mac without a key. @param {Mac} mac */
const jobLosses = ({ id }) =>
  admin("GET", `nodes/${id}/batches`).then(
    /** @param {{jobs: BatchJob[], uploads: number}} data */
    ({ jobs, uploads }) =>
      jobs.map((job) => `\nBatch job ${job.id} (${job.status}) is deleted with its results.`).join("") +
      (uploads > 0 ? `\n${count(uploads, "uploaded file")} will be deleted.` : ""),
    () => "\nBatch jobs that were submitted there without a key, if any, are deleted.",
  );

/** @param {Mac} mac */
export function budgetForm(mac) {
  const { id, name, comfort_watts } = mac;
  /** @param {unknown} comfort @param {string} budget */
  const set = (comfort, budget) => report(admin("PUT", `nodes/${id}/comfort`, comfort), `${name} has ${budget}.`);
  const input = { name: "watts", type: "number", min: 1, max: MAX_WATTS, required: true, value: comfort_watts };
  return may("PUT", "nodes/{node}/comfort", mac) && form(
    ({ watts }) => set({ watts: Number(watts) }, `a power budget of ${number(Number(watts), "W")}`),
    field("Budget (W)", input),
    primary("Set", null, `the power budget of ${name}`),
    button("Default", () => set("usual", "the default power budget"), `power budget for ${name}`),
    button("None", () => set("off", "no power budget"), `as the power budget of ${name}`),
  );
}

/** @param {Mac} mac @param {number} nowS */
export function leaseForm({ id, name, lease }, nowS) {
  if (!lease || lease.evicting || !may("PUT", "nodes/{node}/lease")) return null;
  /** @param {Record<string, string>} values */
  const extend = ({ hours }) => {
    // The API counts from now, so the time left is added.
    const ends_in_s = Math.max(0, lease.ends_s - nowS) + 3600 * Number(hours);
    const extension = admin("PUT", `nodes/${id}/lease`, { ends_in_s, drain_s: lease.drain_s });
    return report(extension, `The lease of ${name} ends in ${duration(ends_in_s)}.`);
  };
  const hours = field("Hours to add", { name: "hours", type: "number", min: 1, required: true });
  return h("div", { key: id }, form(extend, hours, primary("Extend", null, `the lease of ${name}`)));
}
