import { may } from "../access.js";
import { h } from "../dom.js";
import { energy, number, sentence } from "../format.js";
import { poll } from "../state.js";
import { hint, table } from "../widgets.js";

/** @type {View} */
export const usage = {
  label: "Usage",
  question: "Who uses it?",
  openTo: "key",
  render({ key, usage }) {
    const { value: keys = [], error } = key ? { value: [key], error: undefined } : poll("keys");
    const limits = keys.map(({ name, spent, terms: { limits } }) => [
      name,
      against(spent.minute.requests, limits.requests_per_minute),
      against(spent.minute.tokens, limits.tokens_per_minute),
      against(spent.day.tokens, limits.tokens_per_day),
      limits.concurrency ?? "no limit",
    ]);
    const totals = usage.totals.map(({ key, requests, missed, joules }) => [
      key ? keys.find(({ id }) => id === key)?.name ?? key.slice(0, 8) : "no key",
      number(requests),
      number(missed),
      energy(joules),
    ]);
    return [
      h("h2", {}, "Keys against their limits"),
      table(
        "Keys",
        ["Key", "Requests a minute", "Tokens a minute", "Tokens today", "Limit at once"],
        limits,
        error ? sentence(error) : "There is no API key yet: create one under Keys.",
      ),
      h("div", {}, may("GET", "usage") && month()),
      h("h2", {}, "At this endpoint since its start"),
      table("Totals", ["Key", "Requests", "Missed a budget", "Energy"], totals, "No request has ended here yet."),
      hint("Energy counts the answers of machines that report their power."),
      may("GET", "clouds") && clouds(),
    ];
  },
};

/** @param {number} used @param {number | null} limit */
function against(used, limit) {
  if (limit === null) return number(used);
  return h(
    "label",
    {},
    `${number(used)} of ${number(limit)}`,
    h("meter", { max: limit, value: used, high: 0.9 * limit }),
  );
}

function month() {
  const { value, error } = poll("usage");
  const rows = (value?.month ?? []).map(({ name, requests, tokens, missed_minutes, joules, cloud_cost }) => [
    name,
    number(requests),
    number(tokens.prompt + tokens.completion),
    number(missed_minutes),
    energy(joules),
    cloud_cost === null ? "–" : (cloud_cost / 1e6).toFixed(2),
  ]);
  const columns = ["Key", "Requests", "Tokens", "Missed minutes", "Measured energy", "Cost of clouds"];
  return [
    h("h2", {}, "The whole cluster this month"),
    table("Month", columns, rows, error ?? "No request has ended this month."),
    hint("pomona report adds models, machines, rent and your prices."),
  ];
}

function clouds() {
  const { value, error } = poll("clouds");
  const rows = (value?.clouds ?? []).map((
    { name, month, approval },
  ) => [name, number(month.requests), month.money, approval?.monthly_money ?? "nothing"]);
  return [
    h("h2", {}, "Clouds this month"),
    table("Clouds", ["Cloud", "Requests", "Spent", "Approved"], rows, error ?? "No cloud is configured."),
  ];
}
