// The answers between the map's rows: as arrows, or as a list where the map has one column.

import { h } from "../../dom.js";
import { number } from "../../format.js";
import { badge } from "../../widgets.js";
import { arrows, heightOf } from "./layout.js";

/** @typedef {import("./layout.js").Arrow} Arrow */
/** @typedef {import("./layout.js").Route} Route */
/** @typedef {import("./layout.js").Row} Row */

export const CLASSES = ["interactive", "background", "batch"];
/** The colour of an arrow with several classes. */
export const MIXED = "mixed";

/** Wider than two labels, which may face each other. */
const GUTTER_PX = 220;
const LABEL_HEIGHT_PX = 20;
const HEAD_PX = 7;
const NO_ROUTE = "No answer runs on another Mac";

/** @param {Route[]} routes @param {Row[]} left @param {Row[]} right */
export function arrowDiagram(routes, left, right) {
  const drawn = arrows(routes, left, right);
  const height = heightOf(Math.max(left.length, right.length));
  const description = routes.map(describe).join("; ") || NO_ROUTE;
  // Labels come last, so that no line crosses one.
  return h(
    "svg",
    { width: GUTTER_PX, height, role: "img", "aria-label": description },
    drawn.map(line),
    drawn.map(label),
  );
}

/** @param {Route[]} routes */
export function routeList(routes) {
  /** @param {Route} route */
  const item = (route) =>
    h(
      "li",
      {},
      h("p", {}, h("span", {}, route.from.name), " → ", h("span", {}, route.to.name)),
      loadOf(route).map(({ name, text }) => badge(route.isMove ? `${text} moved` : text, name)),
    );
  return routes.length > 0 && h("ul", { class: "routes", "aria-label": "Answers on another Mac" }, routes.map(item));
}

/** @param {Route} route */
const loadOf = ({ classes }) =>
  CLASSES.filter((name) => classes.has(name)).map((name) => ({ name, text: `${number(classes.get(name))} ${name}` }));

/** @param {Route} route */
function describe(route) {
  const load = loadOf(route).map(({ text }) => text).join(" and ");
  return `${load} ${route.isMove ? "moved " : ""}from ${route.from.name} to ${route.to.name}`;
}

/** @param {Route} route */
const toneOf = ({ classes }) => classes.size > 1 ? MIXED : [...classes.keys()][0];

/** The x at a distance from a place's side of the gutter. @param {Arrow["start"]} place @param {number} insetPx */
const inset = ({ side }, insetPx) => side === "left" ? insetPx : GUTTER_PX - insetPx;

/** @param {Route} route */
function captionOf({ isMove, requests }) {
  const text = number(requests) + (isMove ? " moved" : "");
  return { text, width: 16 + 7.2 * text.length };
}

/** From its label to the card at its end. @param {Arrow} arrow */
function line(arrow) {
  const { start, end, isMove } = arrow;
  const { width } = captionOf(arrow);
  const [fromX, neckX, tipX] = [inset(start, width), inset(end, HEAD_PX), inset(end, 0)];
  const turn = start.side === end.side ? inset(start, width + GUTTER_PX / 4) : (fromX + neckX) / 2;
  return h(
    "g",
    { class: `${toneOf(arrow)} ${isMove ? "move" : "flow"}` },
    h("title", {}, describe(arrow)),
    h("path", { d: `M${fromX} ${start.y}C${turn} ${start.y} ${turn} ${end.y} ${neckX} ${end.y}` }),
    h("polygon", { points: `${tipX},${end.y} ${neckX},${end.y - 5} ${neckX},${end.y + 5}` }),
  );
}

/** At the arrow's start, where each has a height of its own; the middles of arrows may coincide. @param {Arrow} arrow */
function label(arrow) {
  const { text, width } = captionOf(arrow);
  const radius = LABEL_HEIGHT_PX / 2;
  return h(
    "g",
    { class: toneOf(arrow), transform: `translate(${inset(arrow.start, width / 2 + 1)} ${arrow.start.y})` },
    h("title", {}, describe(arrow)),
    h("rect", { x: -width / 2, y: -radius, width, height: LABEL_HEIGHT_PX, rx: radius }),
    h("text", {}, text),
  );
}
