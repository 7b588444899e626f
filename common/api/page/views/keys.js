// API keys with their use against their limits, below the use of the whole cluster.

import { may } from "../access.js";
import { h } from "../dom.js";
import { number, sentence, time, words } from "../format.js";
import { poll } from "../state.js";
import { empty, gauge, hint, table } from "../widgets.js";
import { creation, keyActions, rotation, secrets } from "./keys/forms.js";
import { clouds, dailyCharts, endpointTotals, month } from "./keys/usage.js";

const COLUMNS = ["Key", "Requests a minute", "Tokens a minute", "Tokens today"];
/** The limits that have a column of their own. */
const GAUGED = ["requests_per_minute", "tokens_per_minute", "tokens_per_day"];
const NEAR_LIMIT = 0.9;

/** @type {View} */
export const keys = {
  label: "Keys",
  openTo: "key",
  title: () => "Keys and usage",
  render(endpoint) {
    const { key, models, encoders, now_s } = endpoint;
    if (key) return [h("h2", {}, "Your key"), table("API keys", COLUMNS, [use(key)], ""), endpointTotals(endpoint)];
    // A revocation names the jobs that it deletes.
    if (may("GET", "batches")) poll("batches");
    // Each part has an element of its own, so that one that appears moves no form.
    return [
      dailyCharts(now_s),
      may("GET", "keys") && [h("h2", {}, "API keys"), secrets(), rotation(), keyTable(now_s)],
      may("POST", "keys") && creation([...models, ...encoders]),
      may("GET", "usage") && h("div", { class: "month" }, month()),
      may("GET", "clouds") && clouds(),
      endpointTotals(endpoint),
    ].map((part) => h("div", {}, part));
  },
};

/** @param {number} nowS */
function keyTable(nowS) {
  const { value, error } = poll("keys");
  if (!value) return hint(error ? sentence(error) : "Loading…");
  if (value.length === 0) {
    return h(
      "div",
      { class: "card" },
      empty("No API key yet", "Give each person or tool a key to see and limit its use."),
    );
  }
  const mayChange = may("DELETE", "keys/{key}");
  const rows = value.map((key) => [...use(key), expiry(key, nowS), ...mayChange ? [keyActions(key)] : []]);
  return table("API keys", [...COLUMNS, "Expires", ...mayChange ? ["Actions"] : []], rows, "");
}

/** @param {Key} key */
function use(key) {
  const { name, spent, terms: { limits } } = key;
  return [
    [h("b", {}, name), hint(permissions(key))],
    against(spent.minute.requests, limits.requests_per_minute),
    against(spent.minute.tokens, limits.tokens_per_minute),
    against(spent.day.tokens, limits.tokens_per_day),
  ];
}

/** @param {number} used @param {number | null} limit */
function against(used, limit) {
  if (limit == null) return number(used);
  return gauge(`${number(used)} of ${number(limit)}`, used, limit, used >= NEAR_LIMIT * limit ? "bad" : "");
}

/** @param {ListedKey} key @param {number} nowS */
const expiry = ({ expires_s, grace_until_s }, nowS) => [
  expires_s === null ? "never" : expires_s > nowS ? time(expires_s) : "expired",
  grace_until_s !== null && grace_until_s > nowS && hint(`The previous secret works until ${time(grace_until_s)}.`),
];

/** @param {Key} key */
function permissions({ terms }) {
  const limits = Object.entries(terms.limits).filter(([name, limit]) => limit !== null && !GAUGED.includes(name));
  return [
    terms.models.join(", ") || "any model",
    terms.class ?? (terms.classes.join(", ") || "any class"),
    ...terms.pools.length ? [`only on ${terms.pools.join(", ")}`] : [],
    ...terms.private ? ["private"] : [],
    ...limits.map(([name, limit]) => `${words(name)}: ${number(limit)}`),
  ].join(" · ");
}
