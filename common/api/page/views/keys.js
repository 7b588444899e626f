import { may } from "../access.js";
import { admin } from "../api.js";
import { h } from "../dom.js";
import { number, sentence, time, words } from "../format.js";
import { changed, poll, report } from "../state.js";
import { button, choice, copyable, field, form, hint, submit, table } from "../widgets.js";

const ANY = "any";
const DEFAULT_GRACE_HOURS = 24;
const MAX_GRACE_HOURS = 720;

/** The secret that was just issued. It is kept only in memory, until the viewer leaves the view.
 * @type {{id: string, name: string, key: string} | null} */
let issued = null;

addEventListener("hashchange", () => issued = null);

/** @type {View} */
export const keys = {
  label: "Keys",
  question: "Who has an API key?",
  openTo: "operator",
  render({ models, encoders, now_s }) {
    const { value, error } = poll("keys");
    poll("batches");
    const rows = (value ?? []).map((key) => row(key, now_s));
    const whenEmpty = error ? sentence(error) : value ? "There is no API key yet." : "Loading…";
    return [
      secret(),
      may("POST", "keys") && creation([...models, ...encoders]),
      h("div", {}, table("API keys", ["Key", "Permissions", "Expires", "Actions"], rows, whenEmpty)),
    ];
  },
};

function secret() {
  if (!issued) return null;
  const dismiss = () => {
    issued = null;
    document.querySelector("input")?.focus();
    changed();
  };
  return h(
    "section",
    { class: "card", key: issued.key, "aria-label": "New secret", tabindex: -1, autofocus: true },
    h("h2", {}, `The secret of ${issued.name}`),
    hint("Copy it now. It is shown only once: the cluster keeps a hash of it."),
    copyable(issued.key, "the secret"),
    h("div", { class: "actions" }, button("Done", dismiss)),
  );
}

/** @param {string[]} models */
const creation = (models) =>
  h(
    "section",
    { class: "card" },
    h("h2", {}, "Create a key"),
    form(
      (values, form) => report(create(values).then(() => form.reset()), ""),
      field("Name", { name: "name", required: true }),
      choice("Class", { name: "class" }, [ANY, "interactive", "background", "batch"]),
      choice("Model", { name: "model" }, [ANY, ...models]),
      field("Requests a minute", { name: "requests_per_minute", type: "number", min: 1 }),
      field("Tokens a day", { name: "tokens_per_day", type: "number", min: 1 }),
      field("Expires in days", { name: "days", type: "number", min: 1, max: 36_500 }),
      h("button", {}, "Create key"),
    ),
    hint("An empty field means no limit. For pools and limits by model, use pomona key change."),
  );

/** @param {Record<string, string>} values */
async function create({ name, class: fixedClass, model, days, ...limits }) {
  const given = Object.entries(limits).filter(([, limit]) => limit).map(([name, limit]) => [name, Number(limit)]);
  const terms = { class: fixedClass, models: model === ANY ? [] : [model], limits: Object.fromEntries(given) };
  issued = await admin("POST", "keys", { name, terms, ends_in_s: days ? 86_400 * Number(days) : null });
}

/** @param {ListedKey} key @param {number} nowS */
function row(key, nowS) {
  const { id, name, expires_s, grace_until_s } = key;
  const grace = { name: "hours", type: "number", min: 0, max: MAX_GRACE_HOURS, value: DEFAULT_GRACE_HOURS };
  const actions = may("DELETE", "keys/{key}") && form(
    ({ hours }) => rotate(key, Number(hours)),
    field("Grace period (hours)", { ...grace, required: true }),
    submit("Rotate", name),
    button("Revoke", () => revoke(key), name),
  );
  return [
    name,
    permissions(key),
    [
      expires_s === null ? "never" : expires_s > nowS ? time(expires_s) : "expired",
      grace_until_s !== null && grace_until_s > nowS && hint(`The previous secret works until ${time(grace_until_s)}.`),
    ],
    h("div", { key: id }, actions),
  ];
}

/** @param {ListedKey} key */
function permissions({ terms }) {
  const limits = Object.entries(terms.limits).filter(([, limit]) => limit !== null);
  return [
    terms.models.join(", ") || "any model",
    terms.class ?? (terms.classes.join(", ") || "any class"),
    ...terms.pools.length ? [`only on ${terms.pools.join(", ")}`] : [],
    ...terms.private ? ["private"] : [],
    ...limits.map(([name, limit]) => `${words(name)}: ${number(limit)}`),
  ].join(" · ");
}

/** @param {ListedKey} key @param {number} hours */
function rotate({ id, name }, hours) {
  const previous = hours ? `works for another ${hours} h` : "stops working at once";
  if (!confirm(`Give ${name} a new secret? The current one ${previous}.`)) return;
  report(admin("POST", `keys/${id}/rotation`, { grace_s: 3600 * hours }).then((key) => issued = key), "");
}

/** @param {ListedKey} key */
function revoke({ id, name }) {
  // The latest listing serves, so that a revocation never waits for one.
  const jobs = (poll("batches").value ?? []).filter((job) => job.has_key && job.owner === name);
  const losses = jobs.map((job) => `\nBatch job ${job.id} (${job.status}) is deleted with its results.`).join("");
  if (!confirm(`Revoke ${name}? Clients that use it are refused from now on.${losses}`)) return;
  const revocation = admin("DELETE", `keys/${id}`).then(() => issued = issued?.id === id ? null : issued);
  report(revocation, `Revoked the key ${name}.`);
}
