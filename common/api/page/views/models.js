import { may } from "../access.js";
import { admin, request } from "../api.js";
import { h } from "../dom.js";
import { size } from "../format.js";
import { warnings } from "../status.js";
import { changed, macOf, poll, report } from "../state.js";
import { badge, button, disclosure, field, form, hint, table } from "../widgets.js";

/** The model whose verdicts are shown for every machine. */
let explained = "";

const mayPlace = () => may("PATCH", "models/{*name}");

/** @type {View} */
export const models = {
  label: "Models",
  question: "Which model is where?",
  openTo: "operator",
  render({ pull }) {
    const { value, error } = poll("plan");
    return [
      warnings(),
      hint(error),
      h("div", {}, value?.models.map(card)),
      h(
        "section",
        { class: "card" },
        h("h2", {}, "Add a model"),
        hint("It is downloaded to the machine that serves this page. Replicas bring it to others."),
        form(
          ({ model }) => report(request("POST", `page/pulls/${encodeURIComponent(model)}`), ""),
          field("Name on Hugging Face", {
            name: "model",
            placeholder: "mlx-community/Qwen3.5-9B-4bit",
            size: 32,
            required: true,
          }),
          h("button", { disabled: pull?.is_running }, "Pull"),
          pull?.is_running && button("Cancel", () => report(request("DELETE", "page/pulls"), "")),
        ),
        pull?.model && pullState(pull, value?.models ?? []),
      ),
    ];
  },
};

/** @param {Pull} pull @param {PlannedModel[]} known */
function pullState({ model, is_running, progress, error }, known) {
  if (is_running) return progress ? bar(`${model}: ${progress.file}`, progress) : hint(`Asking the hub for ${model}…`);
  if (error) return h("p", {}, badge("failed", "bad"), ` ${error}`);
  const next = !known.some(({ name }) => name === model) && ". It is listed once this machine's node runs.";
  return h("p", {}, badge("stored", "good"), ` ${model}`, next);
}

/** @param {string} model @param {Mac | undefined} mac */
function onItsWay(model, mac) {
  const progress = mac?.progress?.find((progress) => progress.model === model);
  if (progress) return bar(progress.is_copy ? "copying" : "loading", progress);
  return [badge("on its way", "warn"), hint(mac?.report?.blocked)];
}

/** @param {string} label @param {Progress} progress */
const bar = (label, { done, total }) =>
  h(
    "label",
    {},
    total ? `${label}, ${size(done)} of ${size(total)}` : label,
    h("progress", total ? { max: total, value: done } : {}),
  );

/** @param {PlannedModel} model */
function card(model) {
  const { name, policy, holders, unplaced } = model;
  const rows = holders.map(({ node, name, loaded, reason }) => [
    name,
    loaded ? badge("loaded", "good") : loaded === null ? badge("away", "") : onItsWay(model.name, macOf(node)),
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
    table(`Machines with ${name}`, ["Machine", "State", "Why"], rows, "No machine has it loaded."),
    unplaced && h("p", { class: "warn" }, unplaced),
    form(
      ({ replicas }) => place(name, { replicas: /^\d+$/.test(replicas) ? Number(replicas) : replicas }),
      mayPlace() && field("Replicas: a number, or “everywhere” it is stored", {
        name: "replicas",
        value: policy.replicas,
        required: true,
      }),
      mayPlace() && h("button", {}, "Place"),
      mayPlace() && button(
        "Unload",
        () => confirm(`Unload ${name} everywhere, and remove its pins?`) && place(name, { replicas: 0, pins: [] }),
        name,
      ),
      disclosure("Why not elsewhere?", explained === name, toggle),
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
    !mayPlace()
      ? pins.includes(name) && "pinned"
      : pins.includes(name)
      ? button("Unpin", () => place(model, { pins: pins.filter((pin) => pin !== name) }), `from ${name}`)
      : button("Pin", () => place(model, { pins: [...pins, node] }), `to ${name}`),
  ]);
  return table("Verdicts", ["Machine", "Verdict", "Pin"], rows, error ?? "");
}

/** @param {string} model @param {Partial<PlannedModel["policy"]>} change */
function place(model, change) {
  return report(admin("PATCH", `models/${model}`, change), "The next plan follows it.");
}
