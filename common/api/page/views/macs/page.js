// One Mac: its readings, models, lease, history, events and actions.

import { may } from "../../access.js";
import { approval, availabilityActions, budgetForm, leaseForm, membershipForm, wayBack } from "../../actions.js";
import { h } from "../../dom.js";
import { duration, number, size, time, words } from "../../format.js";
import { poll, SLOW_POLL_INTERVAL_MS, state, total } from "../../state.js";
import { visibleMacs } from "../../status.js";
import { badge, condition, empty, facts, gauge, hint, panel, prefillGauge, withCode } from "../../widgets.js";
import { eventTable } from "../activity/events.js";
import { historyCharts } from "./history.js";
import { areMacsKnown, memoryGauge, powerGauge } from "./parts.js";

const SHOWN_EVENTS = 20;

/** @param {string} id */
const find = (id) => visibleMacs().find((mac) => mac.id === id);

/** @param {string} id */
export const macTitle = (id) => find(id)?.name ?? formerName(id) ?? "Mac";

/** @param {string} id From the address, so it may be the name of an inherited property. */
const formerName = (id) => Object.hasOwn(state.former, id) ? state.former[id] : undefined;

/** @param {string} id @param {number} nowS */
export function macPage(id, nowS) {
  const mac = find(id);
  if (!mac) return h("div", { class: "card", key: "missing" }, missing(id));
  const [word, tone, reason] = condition(mac);
  return [
    h(
      "div",
      { class: "mac-bar" },
      h("p", {}, badge(word, tone), " ", withCode(reason)),
      availabilityActions(mac, nowS),
    ),
    approval(mac),
    h("div", { class: "grid" }, machine(mac), readings(mac), models(mac)),
    historyCharts(mac, nowS),
    h("div", { class: "grid wide" }, budget(mac), membership(mac), lease(mac, nowS)),
    may("GET", "gates") && [h("h2", {}, "Events"), eventTable(SHOWN_EVENTS, mac)],
    h("p", {}, h("a", { href: "#macs" }, "All Macs")),
  ];
}

/** @param {string} id */
function missing(id) {
  if (!areMacsKnown()) return hint("Loading…");
  const title = formerName(id) ? "This Mac was removed from the cluster" : "No Mac of this cluster has this id";
  return empty(title, h("a", { href: "#macs" }, "All Macs"));
}

/** @param {Mac} mac */
const machine = ({ id, role, report, version, address, joined_s }) =>
  panel(
    "Machine",
    facts({
      "Role": role,
      "Chip": report?.chip ?? "–",
      "Version": version ?? "–",
      "Address": address ?? "–",
      "Joined": time(joined_s),
      "Id": h("code", { title: id }, id.slice(0, 8)),
    }),
  );

/** @param {Mac} mac */
function readings(mac) {
  const { report } = mac;
  if (!report) return panel("Readings", hint("There is no current report of this Mac here."));
  return panel(
    "Readings",
    facts({
      "Power": powerGauge(mac),
      "Memory": memoryGauge(mac),
      "Swap": size(report.swap),
      "Free disk": size(report.disk_free ?? null),
      "Battery": number(report.battery, "%") + (report.supply === "Battery" ? ", unplugged" : ""),
      "Heat": words(report.thermal ?? "–"),
    }),
  );
}

/** @param {Mac} mac */
function models({ id, report, progress, prefills }) {
  const plan = may("GET", "plan") ? poll("plan", SLOW_POLL_INTERVAL_MS).value : undefined;
  if (!plan && !report) return null;
  /** @type {Map<string, Child>} */
  const states = new Map();
  for (const { name, holders } of plan?.models ?? []) {
    const holder = holders.find(({ node }) => node === id);
    if (holder) states.set(name, holder.loaded ? badge("loaded", "good") : badge("placed", ""));
  }
  for (const name of report?.loaded ?? []) states.set(name, badge("loaded", "good"));
  for (const { model, is_copy, done, total } of progress ?? []) {
    states.set(
      model,
      gauge(`${is_copy ? "copying" : "loading"}, ${Math.floor(100 * done / (total || 1))} %`, done, total),
    );
  }
  const items = [...states].map(([name, shown]) => h("li", {}, h("span", {}, name), " ", shown));
  for (const { model, progress } of prefills ?? []) {
    items.push(h("li", { class: "prefill" }, h("span", {}, model), " ", prefillGauge(progress)));
  }
  const load = `${number(total(report, "running"))} running · ${number(total(report, "waiting"))} waiting`;
  return panel(
    "Models",
    items.length > 0 ? h("ul", { class: "mac-models" }, items) : hint("No model is placed here."),
    report && hint(`${load} · ${number(state.tokenRates.get(id), "tok/s")}`),
  );
}

/** @param {Mac} mac */
function budget(mac) {
  const form = budgetForm(mac);
  const watts = mac.comfort_watts;
  const current = watts === null ? "It has no power budget." : `It aims to stay below ${number(watts, "W")}.`;
  return form && panel("Power budget", hint(current), form);
}

/** @param {Mac} mac */
function membership(mac) {
  const form = membershipForm(mac);
  const leaving = mac.lease
    ? "It leaves when its lease ends, or when you evict it."
    : `Once removed, it answers no requests. ${wayBack(mac)}`;
  return form && panel("Membership", hint(leaving), form);
}

/** @param {Mac} mac @param {number} nowS */
function lease(mac, nowS) {
  if (!mac.lease) return mac.role === "rented" && panel("Lease", hint("Its lease has no end."));
  const { ends_s, drain_s, evicting } = mac.lease;
  const term = `${duration(ends_s - nowS)} left, until ${time(ends_s)}. It drains in the last ${duration(drain_s)}.`;
  return panel("Lease", hint(evicting ? "It is being evicted." : term), leaseForm(mac, nowS));
}
