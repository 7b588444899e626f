// The list of all machines, and the way to each one's page.

import { identity, may } from "../access.js";
import { h } from "../dom.js";
import { count, duration, number, size } from "../format.js";
import { addMac } from "../join.js";
import { totalWatts } from "../state.js";
import { visibleMacs, warnings } from "../status.js";
import { badge, condition, empty, hint } from "../widgets.js";
import { macPage, macTitle } from "./macs/page.js";
import { areMacsKnown, macLink, memoryGauge, powerGauge } from "./macs/parts.js";

const ADD = "add";
const COLUMNS = ["Mac", "State", "Power", "Memory", "Free disk", "Version", "Lease left"];
/** @type {Record<string, string>} */
const RESTRICTIONS = {
  node: "This Mac has no operator grant: you can drain it and set its power budget. `pomona operator add` grants more.",
  rented: "A rented Mac sees only itself. You can drain it and set its power budget.",
};

/** @param {string} subpath */
const isList = (subpath) => subpath === "" || subpath === ADD;

/** @type {View} */
export const macs = {
  label: "Macs",
  openTo: "operator",
  title: (subpath) => isList(subpath) ? "Macs" : macTitle(subpath),
  render: ({ now_s }, subpath) => [
    isList(subpath) ? listPage(subpath === ADD, now_s) : macPage(subpath, now_s),
    hint(RESTRICTIONS[identity()?.role ?? ""]),
  ],
};

/** @param {boolean} isAdding @param {number} nowS */
function listPage(isAdding, nowS) {
  const all = visibleMacs();
  const mayAdd = may("POST", "tokens");
  const none = areMacsKnown() ? empty("No Mac has joined yet", "Add one to serve models.") : hint("Loading…");
  return [
    h(
      "div",
      { class: "mac-bar" },
      hint(summary(all)),
      mayAdd && !isAdding && h("a", { class: "button primary", href: `#macs/${ADD}` }, "Add a Mac"),
    ),
    warnings(),
    mayAdd && isAdding && addMac(),
    all.length > 0 ? list(all, nowS) : h("div", { class: "card", key: "none" }, none),
  ];
}

/** @param {Mac[]} all */
function summary(all) {
  const rented = all.filter((mac) => mac.role === "rented").length;
  const watts = totalWatts(all);
  return [
    count(all.length, "Mac"),
    rented > 0 && `${number(rented)} rented`,
    watts !== null && number(watts, "W"),
  ].filter(Boolean).join(" · ");
}

/**
 * Not a `table` element, whose rows the browser lays out even while they are out of sight.
 * @param {Mac[]} all @param {number} nowS
 */
const list = (all, nowS) =>
  h(
    "div",
    { class: "card mac-list", role: "table", "aria-label": "Macs" },
    h("div", { role: "row" }, COLUMNS.map((column) => h("div", { role: "columnheader" }, column))),
    all.map((mac) => row(mac, nowS)),
  );

/** @param {Mac} mac @param {number} nowS */
function row(mac, nowS) {
  const [word, tone, reason] = condition(mac);
  const cells = [
    [macLink(mac), hint([mac.role, mac.report?.chip].filter(Boolean).join(" · "))],
    [badge(word, tone), tone !== "good" && hint(reason)],
    powerGauge(mac),
    memoryGauge(mac),
    size(mac.report?.disk_free ?? null),
    mac.version ?? "–",
    mac.lease ? duration(mac.lease.ends_s - nowS) : mac.role === "rented" ? "no end" : "–",
  ];
  return h(
    "div",
    { class: "mac", role: "row" },
    cells.map((cell, nth) => h("div", { role: "cell", "data-column": COLUMNS[nth] }, cell)),
  );
}
