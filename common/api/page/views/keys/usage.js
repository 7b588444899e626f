// The use of the cluster: by day, by key, by sender and by cloud.

import { may } from "../../access.js";
import { barChart, stepsWithData } from "../../charts.js";
import { h } from "../../dom.js";
import { compact, energy, midnight, number, sentence } from "../../format.js";
import { bucketTokens, poll, SLOW_POLL_INTERVAL_MS } from "../../state.js";
import { gauge, hint, stat, table } from "../../widgets.js";
import { keyName } from "./names.js";

const DAYS = 30;
const MIN_DAYS = 7;
const DAY_S = 86_400;
/** Days are summed from hours, because some have 23 or 25. */
const HOUR_S = 3600;
const SERIES_POLL_INTERVAL_MS = 15_000;

/** @param {number} nowS */
export function dailyCharts(nowS) {
  if (!may("GET", "usage/series/{since_s}/{step_s}")) return null;
  /** @param {number} nth */
  const startOfDay = (nth) => midnight(nowS, DAYS - 1 - nth);
  const { value, error } = poll(`usage/series/${startOfDay(0)}/${HOUR_S}`, SERIES_POLL_INTERVAL_MS);
  if (error) return hint(sentence(error));
  const hours = (value?.buckets ?? []).filter((bucket) => bucket.requests > 0);
  const usedDays = new Set(hours.map((hour) => midnight(hour.at_s)));
  const [first, end] = stepsWithData(Array.from({ length: DAYS }, (_, nth) => usedDays.has(startOfDay(nth))), MIN_DAYS);
  const span = { startS: startOfDay(first), endS: startOfDay(end) - 1, stepS: DAY_S };
  /**
   * @param {string} label @param {(bucket: Bucket) => number | null} measure
   * @param {(value: number) => string} format @param {string} tone
   */
  const chart = (label, measure, format, tone) => {
    /** @type {Map<number, number>} */
    const days = new Map();
    for (const hour of hours) {
      const dayS = midnight(hour.at_s);
      days.set(dayS, (days.get(dayS) ?? 0) + (measure(hour) ?? 0));
    }
    const sum = value ? measure(value.total) : null;
    return h(
      "div",
      { class: "card" },
      stat(label, sum === null ? "–" : format(sum), value && sum === null ? "not measured" : `in ${DAYS} days`),
      barChart(`${label} a day`, [...days], { ...span, format, tone }),
    );
  };
  return h(
    "section",
    { class: "grid", "aria-label": `The last ${DAYS} days` },
    chart("Tokens", bucketTokens, compact, "accent"),
    chart("Requests", (bucket) => bucket.requests, compact, "interactive"),
    chart("Energy", (bucket) => bucket.joules, energy, "energy"),
  );
}

export function month() {
  const { value, error } = poll("usage", SLOW_POLL_INTERVAL_MS);
  const whenEmpty = error ? sentence(error) : value ? "No request has ended this month." : "Loading…";
  const senders = value?.senders ?? [];
  return [
    h("h2", {}, "This month by key"),
    totalsTable("Month", "Key", value?.month ?? [], whenEmpty),
    senders.length > 0 && [
      h("h2", {}, "This month without a key, by sender"),
      totalsTable("Senders", "Sender", senders, ""),
    ],
    hint("`pomona report` adds models, machines, rent and your prices."),
  ];
}

/** @param {string} label @param {string} firstColumn @param {Totals[]} groups @param {string} whenEmpty */
function totalsTable(label, firstColumn, groups, whenEmpty) {
  /** @param {Totals} totals */
  const tokensOf = ({ tokens }) => tokens.prompt + tokens.completion;
  const byUse = groups.toSorted((a, b) => tokensOf(b) - tokensOf(a));
  const hasClouds = byUse.some(({ cloud_cost }) => cloud_cost !== 0);
  const rows = byUse.map((totals) => [
    totals.name,
    gauge(number(tokensOf(totals)), tokensOf(totals), tokensOf(byUse[0])),
    number(totals.requests),
    number(totals.missed_minutes),
    energy(totals.joules),
    ...hasClouds ? [totals.cloud_cost === null ? "–" : (totals.cloud_cost / 1e6).toFixed(2)] : [],
  ]);
  const columns = [
    firstColumn,
    "Tokens",
    "Requests",
    "Missed minutes",
    "Measured energy",
    ...hasClouds ? ["Cost of clouds"] : [],
  ];
  return table(label, columns, rows, whenEmpty);
}

export function clouds() {
  const rows = (poll("clouds", SLOW_POLL_INTERVAL_MS).value?.clouds ?? []).map((
    { name, month, approval },
  ) => [name, number(month.requests), month.money, approval?.monthly_money ?? "nothing"]);
  return rows.length > 0 &&
    [h("h2", {}, "Clouds this month"), table("Clouds", ["Cloud", "Requests", "Spent", "Approved"], rows, "")];
}

/** Folded for a viewer who has the whole cluster's figures. @param {Endpoint} endpoint */
export function endpointTotals({ usage }) {
  const title = "At this endpoint since its start";
  const rows = usage.totals.map(({ key, requests, missed, joules }) => [
    keyName(key),
    number(requests),
    number(missed),
    energy(joules),
  ]);
  const content = [
    table("Totals", ["Key", "Requests", "Missed a budget", "Energy"], rows, "No request has ended here yet."),
    hint("Energy counts the answers of machines that report their power."),
  ];
  return may("GET", "usage") ? h("details", {}, h("summary", {}, title), content) : [h("h2", {}, title), content];
}
