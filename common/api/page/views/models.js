import { admin } from "../api.js";
import { h } from "../dom.js";
import { changed, macOf, poll, report } from "../state.js";
import { badge, button, copyable, field, form, hint, table } from "../widgets.js";

/** The model whose verdicts are shown for every machine. */
let explained = "";

/** @type {View} */
export const models = {
  label: "Models",
  question: "Which model is where?",
  openTo: "operator",
  render() {
    const { value, error } = poll("plan");
    return [
      hint(error),
      h("div", {}, value?.models.map(card)),
      h(
        "section",
        { class: "card" },
        h("h2", {}, "Add a model"),
        hint("Type this on any machine of the cluster."),
        copyable("pomona model pull mlx-community/Qwen3.5-9B-4bit", "the command"),
      ),
    ];
  },
};

/** @param {PlannedModel} model */
function card(model) {
  const { name, policy, holders, unplaced } = model;
  const rows = holders.map(({ node, name, loaded, reason }) => [
    name,
    loaded
      ? badge("loaded", "good")
      : loaded === null
      ? badge("away", "")
      : [badge("on its way", "warn"), hint(macOf(node)?.report?.blocked)],
    reason,
  ]);
  const toggle = () => {
    explained = explained === name ? "" : name;
    changed();
  };
  return h(
    "section",
    { class: "card", key: name },
    h("h2", {}, name),
    table(`Machines with ${name}`, ["Machine", "State", "Why"], rows, unplaced ?? "No machine has it loaded."),
    form(
      ({ replicas }) => place(name, { replicas: /^\d+$/.test(replicas) ? Number(replicas) : replicas }),
      field("Replicas: a number, or everywhere", {
        name: "replicas",
        key: policy.replicas,
        value: policy.replicas,
        required: true,
      }),
      h("button", {}, "Place"),
      button(
        "Unload",
        () => confirm(`Unload ${name} everywhere, and remove its pins?`) && place(name, { replicas: 0, pins: [] }),
        name,
      ),
      h(
        "button",
        { type: "button", onclick: toggle, "aria-expanded": String(explained === name) },
        "Why not elsewhere?",
      ),
    ),
    explained === name && verdicts(model),
  );
}

/** @param {PlannedModel} model */
function verdicts({ name: model, policy: { pins } }) {
  const { value, error } = poll(`plan/explain/${model}`);
  const rows = (value?.nodes ?? []).map(({ node, name, why }) => [
    name,
    why,
    pins.includes(name)
      ? button("Unpin", () => place(model, { pins: pins.filter((pin) => pin !== name) }), `from ${name}`)
      : button("Pin", () => place(model, { pins: [...pins, node] }), `to ${name}`),
  ]);
  return table("Verdicts", ["Machine", "Verdict", "Pin"], rows, error ?? "");
}

/** @param {string} model @param {Partial<PlannedModel["policy"]>} change */
function place(model, change) {
  return report(admin("PATCH", `models/${model}`, change), "The next plan follows it.");
}
