// The live map: where requests come from on the left, the rack on the right, and the answers between them.

import { may } from "../../access.js";
import { h } from "../../dom.js";
import { count, number } from "../../format.js";
import { changed, nameOf, state, total, totalWatts } from "../../state.js";
import { badge, condition, hint } from "../../widgets.js";
import { macLink, memoryGauge, powerGauge } from "../macs/parts.js";
import { arrows, column, heightOf, rowsOf, TEAM } from "./layout.js";

const CLASSES = ["interactive", "background", "batch"];
const MOVE_LIFETIME_S = 10;
const GUTTER_PX = 190;
const NARROW_GUTTER_PX = 44;
/** Here the map has one column. */
const narrow = matchMedia("(width < 720px)");

narrow.addEventListener("change", changed);

/** @param {number} nowS */
export function map(nowS) {
  const links = linksAt(nowS);
  const moving = new Set(links.filter((link) => link.isMove).flatMap((link) => [link.from, link.to]));
  /** @param {Mac} mac */
  const rank = (mac) => (moving.has(mac.id) ? 4 : 0) + (needsALook(mac) ? 2 : 0) + Number(running(mac) > 0);
  const laptops = column(state.macs.filter((mac) => mac.role === "laptop"), rank);
  const rack = column(state.macs.filter((mac) => mac.role !== "laptop"), rank);
  const sources = [...rowsOf(laptops), [TEAM]];
  const [left, right] = narrow.matches ? [[], [...sources, ...rowsOf(rack)]] : [sources, rowsOf(rack)];
  const width = narrow.matches ? NARROW_GUTTER_PX : GUTTER_PX;
  const drawn = arrows(links, left, right);
  const gutter = { width, height: heightOf(Math.max(left.length, right.length)), role: "img" };
  return h(
    "section",
    { class: "card", "aria-label": "Map" },
    h("h2", {}, "Live", h("span", { class: "hint" }, summary())),
    h(
      "div",
      { class: "map" },
      h("div", {}, cards(laptops, "laptop"), teamCard()),
      h("svg", { ...gutter, "aria-label": describe(drawn) }, drawn.map((one) => arrow(one, width))),
      h("div", {}, cards(rack, "Mac"), rack.cards.length === 0 && vacancy()),
    ),
    h(
      "p",
      { class: "hint legend" },
      CLASSES.map((name) => badge(name, name)),
      "Dashed: answers that run on another Mac. Solid: answers that just moved.",
    ),
  );
}

/** @param {Mac} mac */
const running = (mac) => total(mac.report, "running");

/** @param {Mac} mac */
const needsALook = (mac) => ["bad", "warn"].includes(condition(mac)[1]);

/** @param {number} nowS @returns {import("./layout.js").Link[]} */
const linksAt = (nowS) => [
  ...state.flows.map((flow) => ({ ...flow, from: flow.from ?? TEAM, isMove: false })),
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
      {},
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
  const load = report.classes.filter((of) => of.running + of.waiting > 0).map((of) =>
    badge(`${of.running} ${of.class}${of.waiting ? `, ${of.waiting} waiting` : ""}`, of.class)
  );
  return [
    h(
      "div",
      { class: "gauges" },
      h("div", {}, hint("Power"), powerGauge(mac)),
      h("div", {}, hint("Memory"), memoryGauge(mac)),
    ),
    hint(report.models === 0 ? "No model loaded" : report.loaded?.join(", ") || count(report.models, "model")),
    h("p", { class: "load" }, load.length > 0 ? [load, number(state.tokenRates.get(mac.id), "tok/s")] : "No requests"),
  ];
}

/** The Macs without a card, a square each. @param {Mac[]} macs @param {string} noun */
function crowd(macs, noun) {
  const square = (/** @type {Mac} */ mac) => {
    const [word, tone] = condition(mac);
    return h("i", { class: `mac ${tone} ${running(mac) > 0 ? "busy" : ""}`, title: `${mac.name}: ${word}` });
  };
  const busy = macs.filter((mac) => running(mac) > 0).length;
  return h(
    "article",
    { class: "place", key: "crowd" },
    h("h3", {}, h("a", { href: "#macs" }, count(macs.length, `more ${noun}`)), h("small", {}, `${busy} working`)),
    h("div", { class: "squares", "aria-hidden": "true" }, macs.map(square)),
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

/** @param {import("./layout.js").Arrow} arrow @param {number} width Of the gutter. */
function arrow({ start, end, isMove, requests, class: tone }, width) {
  const [fromX, toX] = [start, end].map(({ side }) => side === "left" ? 0 : width);
  const turn = start.side === end.side ? Math.abs(fromX - Math.min(width, GUTTER_PX / 2)) : width / 2;
  const head = end.side === "left" ? 7 : -7;
  const label = isMove && !narrow.matches ? `${requests} moved` : number(requests);
  const half = 8 + 3.6 * label.length;
  // The middle of the curve.
  const at = `translate(${(fromX + toX + 6 * turn) / 8} ${(start.y + end.y) / 2})`;
  return h(
    "g",
    { class: `${tone} ${isMove ? "move" : "flow"}` },
    h("path", { d: `M${fromX} ${start.y}C${turn} ${start.y} ${turn} ${end.y} ${toX + head} ${end.y}` }),
    h("polygon", { points: `${toX},${end.y} ${toX + head},${end.y - 5} ${toX + head},${end.y + 5}` }),
    h(
      "g",
      { transform: at },
      h("rect", { x: -half, y: -10, width: 2 * half, height: 20, rx: 10 }),
      h("text", {}, label),
    ),
  );
}

/** The arrows in words. @param {import("./layout.js").Arrow[]} arrows */
function describe(arrows) {
  const lines = arrows.map(({ from, to, isMove, requests, class: name }) => {
    const source = from === TEAM ? "the team's endpoint" : nameOf(from);
    return `${requests} ${name} ${isMove ? "moved " : ""}from ${source} to ${nameOf(to)}`;
  });
  return lines.join("; ") || "No answer runs on another Mac";
}
