// The live map: where requests come from on the left, the rack on the right, and the answers between them.

import { may, outage } from "../../access.js";
import { h } from "../../dom.js";
import { count, number, shortNames } from "../../format.js";
import { changed, state, total, totalWatts } from "../../state.js";
import { badge, condition, hint, prefillGauge } from "../../widgets.js";
import { macLink, memoryGauge, powerGauge } from "../macs/parts.js";
import { column, mainRoutes, rowOf, rowsOf, TEAM } from "./layout.js";
import { arrowDiagram, CLASSES, MIXED, routeList } from "./traffic.js";

const MOVE_LIFETIME_S = 10;
/** So many names fit a row; more Macs become squares. */
const MAX_NAMES = 18;
/** Here the map has one column, as in overview.css. */
const narrow = matchMedia("(width < 1000px)");

narrow.addEventListener("change", changed);

/** @param {number} nowS */
export function map(nowS) {
  const links = linksAt(nowS);
  const moving = new Set(links.filter((link) => link.isMove).flatMap((link) => [link.from, link.to]));
  /** @param {Mac} mac */
  const rank = (mac) => (moving.has(mac.id) ? 4 : 0) + (needsALook(mac) ? 2 : 0) + Number(running(mac) > 0);
  const laptops = column(state.macs.filter((mac) => mac.role === "laptop"), rank);
  const rack = column(state.macs.filter((mac) => mac.role !== "laptop"), rank);
  const left = [...rowsOf(laptops, "other laptops"), rowOf(TEAM, "the team's endpoint")];
  const right = rowsOf(rack, "other Macs");
  const { routes, omitted } = mainRoutes(links, [...left, ...right]);
  return h(
    "section",
    { class: "card", "aria-label": "Map" },
    h("h2", {}, outage() ? "Last known" : "Live", h("span", { class: "hint" }, summary())),
    h(
      "div",
      { class: "map" },
      h("div", {}, cards(laptops, "laptop"), teamCard()),
      !narrow.matches && arrowDiagram(routes, left, right),
      h("div", {}, cards(rack, "Mac"), rack.cards.length === 0 && vacancy()),
    ),
    narrow.matches && routeList(routes),
    h(
      "p",
      { class: "hint legend" },
      !narrow.matches && [
        [...CLASSES, MIXED].map((name) => badge(name, name)),
        h("span", {}, "Dashed: answers that run on another Mac. Solid: answers that just moved."),
      ],
      omitted > 0 && h("span", {}, `Not shown: ${count(omitted, "more answer")}.`),
    ),
  );
}

/** @param {Mac} mac */
const running = (mac) => total(mac.report, "running");

/** @param {Mac} mac */
const needsALook = (mac) => ["bad", "warn"].includes(condition(mac)[1]);

/** @param {number} nowS @returns {import("./layout.js").Link[]} */
const linksAt = (nowS) => [
  ...state.flows.filter(({ from, to }) => from !== to).map((flow) => ({
    ...flow,
    from: flow.from ?? TEAM,
    isMove: false,
  })),
  ...state.moves.filter((move) => nowS - move.at_s < MOVE_LIFETIME_S).map((move) => ({
    ...move,
    requests: 1,
    isMove: true,
  })),
];

function summary() {
  /** @param {(mac: Mac) => number} read */
  const sum = (read) => state.macs.reduce((sum, mac) => sum + read(mac), 0);
  const watts = totalWatts(state.macs);
  return [
    count(state.macs.length, "Mac"),
    `${number(sum(running))} running`,
    `${number(sum((mac) => total(mac.report, "waiting")))} waiting`,
    number(sum((mac) => state.tokenRates.get(mac.id) ?? 0), "tok/s"),
    ...watts === null ? [] : [number(watts, "W")],
  ].join(" · ");
}

/** @param {import("./layout.js").Column} column @param {string} noun */
const cards = ({ cards, rest }, noun) => [cards.map(card), rest.length > 0 && crowd(rest, noun)];

/** @param {Mac} mac */
function card(mac) {
  const { id, role, report } = mac;
  const [word, tone, reason] = condition(mac);
  return h(
    "article",
    { class: `place mac ${tone && `is-${tone}`}`, key: id },
    h(
      "h3",
      { title: mac.name },
      h("i", { class: `device ${role === "laptop" ? "laptop" : "mini"}` }),
      macLink(mac),
      h("small", {}, [role, report?.chip].filter(Boolean).join(" · ")),
      badge(word, tone),
    ),
    report ? readings(mac, report) : hint(reason),
  );
}

/** @param {Mac} mac @param {Readings} report */
function readings(mac, report) {
  const load = report.classes.filter((of) => of.running > 0).map((of) => badge(`${of.running} ${of.class}`, of.class));
  const waiting = total(report, "waiting");
  const { loaded = [] } = report;
  const models = report.models === 0
    ? "No model loaded"
    : shortNames(loaded).join(", ") || count(report.models, "model");
  const pace = [
    waiting > 0 && `${number(waiting)} waiting`,
    load.length > 0 && number(state.tokenRates.get(mac.id), "tok/s"),
  ];
  // A card has a fixed height, so one prefill takes the place of the models. The Mac's page shows all.
  const prefill = mac.prefills?.at(0);
  const serves = prefill ? prefillGauge(prefill.progress, true) : h("span", { title: loaded.join(", ") }, models);
  return [
    h(
      "div",
      { class: "gauges" },
      h("div", {}, hint("Power"), powerGauge(mac)),
      h("div", {}, hint("Memory"), memoryGauge(mac)),
    ),
    h("div", { class: "hint serves" }, serves, pace.filter(Boolean).join(" · ")),
    h("p", { class: "load" }, load.length > 0 ? load : waiting > 0 ? "None running" : "No requests"),
  ];
}

/** The Macs without a card: a square each, with its name if all names fit. @param {Mac[]} macs @param {string} noun */
function crowd(macs, noun) {
  const hasNames = macs.length <= MAX_NAMES;
  const entry = (/** @type {Mac} */ mac) => {
    const [word, tone] = condition(mac);
    const props = { class: `mac ${tone} ${running(mac) > 0 ? "busy" : ""}`, title: `${mac.name}: ${word}` };
    return hasNames ? h("a", { ...props, href: `#macs/${mac.id}` }, mac.name) : h("i", props);
  };
  const busy = macs.filter((mac) => running(mac) > 0).length;
  return h(
    "article",
    { class: "place", key: "crowd" },
    h("h3", {}, h("a", { href: "#macs" }, count(macs.length, `other ${noun}`)), h("small", {}, `${busy} working`)),
    h("div", { class: hasNames ? "crowd names" : "crowd", "aria-hidden": !hasNames && "true" }, macs.map(entry)),
  );
}

function teamCard() {
  const flows = state.flows.filter((flow) => flow.from === null);
  const load = CLASSES.flatMap((name) => {
    const requests = flows.filter((flow) => flow.class === name).reduce((sum, flow) => sum + flow.requests, 0);
    return requests > 0 ? [badge(`${requests} ${name}`, name)] : [];
  });
  return h(
    "article",
    { class: "place team", key: TEAM },
    h("h3", {}, "The team's endpoint"),
    hint("Tools without a Mac of their own, and batch jobs"),
    h("p", { class: "load" }, load.length > 0 ? load : "No requests"),
  );
}

const vacancy = () =>
  h(
    "article",
    { class: "place team" },
    h("h3", {}, "No Mac in the rack"),
    hint("A mini takes agents' and batch work off hot laptops."),
    may("POST", "tokens") && h("a", { href: "#macs/add" }, "Add a Mac"),
  );
