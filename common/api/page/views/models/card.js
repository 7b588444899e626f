// A model of the cluster: its facts, where it is loaded, and its settings.

import { may } from "../../access.js";
import { admin } from "../../api.js";
import { h } from "../../dom.js";
import { count, size } from "../../format.js";
import { changed, macOf, poll, report, SLOW_POLL_INTERVAL_MS } from "../../state.js";
import { clusterStatus } from "../../status.js";
import { badge, button, danger, disclosure, field, form, hint, once, table, withCode } from "../../widgets.js";
import { acceptLosses } from "./losses.js";
import { bar, tokens } from "./pull.js";

/** Machines that are named beside a model. "Why not elsewhere?" lists all of them. */
const MAX_HOLDERS = 4;

/** The one open section, by its title and its model. */
let opened = "";

const mayPlace = () => may("PATCH", "models/{*name}");
const mayAlias = () => may("PATCH", "aliases");

/** @param {PlannedModel} model */
export function card(model) {
  const { name, unplaced, holders } = model;
  /** @param {string} title */
  const isOpen = (title) => opened === `${title} ${name}`;
  /** @param {string} title */
  const toggle = (title) =>
    disclosure(title, isOpen(title), () => {
      opened = isOpen(title) ? "" : `${title} ${name}`;
      changed();
    }, `(${name})`);
  return h(
    "article",
    { class: "model", key: name, "aria-label": name },
    h("div", {}, h("h3", {}, name), hint(facts(name)), aliases(name)),
    h("div", { class: "holders" }, machines(model), unplaced && h("p", { class: "warn" }, withCode(unplaced))),
    h(
      "div",
      { class: "actions" },
      toggle("Why not elsewhere?"),
      mayPlace() && toggle("Settings"),
      mayPlace() && holders.length > 0 && button("Unload", () => unload(name), name),
      may("DELETE", "copies/{*name}") && danger("Remove", () => report(remove(name), (outcome) => outcome), name),
    ),
    isOpen("Why not elsewhere?") && h("div", { class: "more" }, verdicts(model)),
    isOpen("Settings") && h("div", { class: "more settings" }, replicasForm(model), mayAlias() && aliasForm(name)),
  );
}

/** @param {string} name */
function facts(name) {
  const listed = clusterStatus()?.models?.find((model) => model.name === name);
  if (!listed) return "";
  const context = listed.usable_context ?? listed.context;
  const parts = [
    listed.task ?? "adopted",
    listed.weight_bytes > 0 && size(listed.weight_bytes),
    listed.dequantized_bytes > 0 && `${(32 * listed.weight_bytes / listed.dequantized_bytes).toFixed(1)} bits a weight`,
    context > 0 && `${tokens(context)} tokens of context`,
    listed.fingerprint,
  ];
  return parts.filter(Boolean).join(" · ");
}

/** Those that still need something come first. @param {PlannedModel} model */
function machines({ name: model, holders }) {
  if (holders.length === 0) return hint("No machine has it loaded.");
  const sorted = holders.toSorted((a, b) => Number(a.loaded === true) - Number(b.loaded === true));
  const rows = sorted.slice(0, MAX_HOLDERS).map(({ node, name, loaded, reason }) =>
    h(
      "div",
      { key: node },
      h("a", { href: `#macs/${node}`, title: reason.replaceAll("`", '"') }, name),
      " ",
      loaded ? badge("loaded", "good") : loaded === null ? badge("away", "") : onItsWay(model, macOf(node)),
    )
  );
  return [rows, holders.length > MAX_HOLDERS && hint(`and ${count(holders.length - MAX_HOLDERS, "other")}`)];
}

/** @param {string} model @param {Mac | undefined} mac */
function onItsWay(model, mac) {
  const progress = mac?.progress?.find((progress) => progress.model === model);
  if (progress) return bar(progress.is_copy ? "copying" : "loading", progress);
  return [badge("on its way", "warn"), hint(mac?.report?.blocked)];
}

/** @param {string} model */
function aliases(model) {
  const all = Object.entries(poll("aliases", SLOW_POLL_INTERVAL_MS).value?.aliases ?? {});
  const chips = all.filter(([, target]) => target === model).map(([alias]) => {
    const unset = () => report(setAlias(alias, null), (isSet) => isSet ? `The alias ${alias} is gone.` : "");
    const label = `Remove the alias ${alias}`;
    const remove = h("button", { type: "button", onclick: () => once(label, unset), "aria-label": label }, "×");
    return h("li", { key: alias }, alias, mayAlias() && remove);
  });
  return chips.length > 0 && h("ul", { class: "aliases", "aria-label": "Aliases" }, chips);
}

/** Returns whether the viewer has agreed. @param {string} alias @param {string | null} model */
async function setAlias(alias, model) {
  const losses = await acceptLosses({ change: "alias", alias, model });
  if (!losses) return false;
  const endsPrivacy = losses.some(({ kind }) => kind === "privacy");
  await admin("PATCH", "aliases", { set: { [alias]: model }, ends_privacy: endsPrivacy || undefined });
  return true;
}

/** @param {string} model */
const aliasForm = (model) =>
  form(
    ({ alias }, form) =>
      report(setAlias(alias, model), (isSet) => {
        if (isSet) form.reset();
        return isSet ? `${model} answers to ${alias} too.` : "";
      }),
    field("Alias: another name, in which * stands for any text", {
      name: "alias",
      placeholder: "claude-*",
      required: true,
    }),
    button("Add alias", null),
  );

/** @param {PlannedModel} model */
const replicasForm = ({ name, policy }) =>
  form(
    ({ replicas }) => place(name, { replicas: /^\d+$/.test(replicas) ? Number(replicas) : replicas }),
    field("Replicas: a number, or “everywhere” it is stored", {
      name: "replicas",
      value: policy.replicas,
      required: true,
    }),
    button("Place", null),
  );

/** @param {PlannedModel} model */
function verdicts({ name: model, policy: { pins } }) {
  const { value, error } = poll(`plan/explain/${model}`);
  const rows = (value?.nodes ?? []).map(({ node, name, why }) => [
    name,
    withCode(why),
    !mayPlace()
      ? pins.includes(name) && "pinned"
      : pins.includes(name)
      ? button("Unpin", () => place(model, { pins: pins.filter((pin) => pin !== name) }), `from ${name}`)
      : button("Pin", () => place(model, { pins: [...pins, node] }), `to ${name}`),
  ]);
  return table("Verdicts", ["Machine", "Verdict", "Pin"], rows, error ?? "");
}

/** @param {string} model @param {Partial<PlannedModel["policy"]>} change */
const place = (model, change) => report(admin("PATCH", `models/${model}`, change), "The next plan follows it.");

/** @param {string} model */
function unload(model) {
  return report(
    admin("PUT", `stops/${model}`),
    `${model} is unloaded when its answers have ended, until its next request.`,
  );
}

/** Returns the notice. @param {string} model */
async function remove(model) {
  const question = `Delete ${model} from every connected machine? Its requests fail until it is pulled again.`;
  if (!await acceptLosses({ change: "remove", model, scope: "all" }, question)) return "";
  /** @type {{failed: {node: string, reason: string}[], remaining: {disconnected: string[]}}} */
  const { failed, remaining: { disconnected } } = await admin("DELETE", `copies/${model}`, "all");
  const reasons = failed.map(({ node, reason }) => `${node}: ${reason}`);
  if (reasons.length > 0) return `${model} is not removed from ${reasons.join("; ")}`;
  const absent = disconnected.length > 0 ? ` A copy on ${disconnected.join(", ")} would bring it back.` : "";
  return `${model} is removed from every connected machine.${absent}`;
}
