import { h } from "../dom.js";
import { number, time } from "../format.js";
import { nameOf, state, total } from "../state.js";
import { badge, condition, hint, table } from "../widgets.js";

/** The height of `.lane` in style.css. */
const LANE_PX = 76;
const ARROW_LIFETIME_S = 10;

/** @type {View} */
export const running = {
  label: "Running",
  question: "What runs now?",
  openTo: "operator",
  render({ now_s }) {
    const macs = state.macs;
    /** @param {(mac: Mac) => number} value @param {string} label */
    const sum = (value, label) =>
      h(
        "p",
        { class: "card" },
        h("b", { class: "big" }, number(macs.reduce((sum, mac) => sum + value(mac), 0))),
        label,
      );
    const fresh = state.moves.filter((move) => now_s - move.at_s < ARROW_LIFETIME_S);
    const moves = state.moves.map((
      move,
    ) => [time(move.at_s), badge(move.class, move.class), nameOf(move.from), nameOf(move.to), number(move.tokens)]);
    return [
      h(
        "div",
        { class: "grid" },
        sum((mac) => total(mac.report, "running"), "running"),
        sum((mac) => total(mac.report, "waiting"), "waiting"),
        sum((mac) => state.tokenRates.get(mac.id) ?? 0, "tokens a second"),
      ),
      hint(
        "One square for each slot: ",
        ["interactive", "background", "batch"].map((name) => [badge(name, name), " "]),
      ),
      h(
        "div",
        { class: "card lanes" },
        h("svg", { class: "arrows", "aria-hidden": "true" }, fresh.toReversed().map(arrow)),
        h("div", {}, macs.map(lane)),
      ),
      h("h2", {}, "Answers that moved"),
      table(
        "Moves",
        ["Time", "Class", "From", "To", "After tokens"],
        moves,
        "None has moved through this coordinator.",
      ),
    ];
  },
};

/** @param {Mac} mac */
function lane(mac) {
  const [word, tone] = condition(mac);
  const classes = (mac.report?.classes ?? []).filter((of) => of.running + of.waiting > 0);
  const load = classes.map((of) => `${of.running} ${of.class}${of.waiting ? ` (${of.waiting} waiting)` : ""}`);
  const slots = mac.report?.slots ?? 0;
  let taken = 0;
  // A dashed line draws a run of squares as one element.
  const runs = classes.map((of) => h("path", { class: of.class, d: `M${16 * taken} 6H${16 * (taken += of.running)}` }));
  return h(
    "div",
    { class: "lane" },
    h("p", {}, h("b", {}, mac.name), " ", badge(word, tone)),
    h(
      "svg",
      { class: "slots", width: 16 * slots, viewBox: `0 0 ${16 * slots} 12`, "aria-hidden": "true" },
      h("path", { d: `M0 6H${16 * slots}` }),
      runs,
    ),
    hint([mac.role, ...load, number(state.tokenRates.get(mac.id), "tok/s")].join(" · ")),
  );
}

/** @param {Move} move */
function arrow(move) {
  const lanes = [move.from, move.to].map((id) => state.macs.findIndex((mac) => mac.id === id));
  const [from, to] = lanes.map((lane) => (lane + 0.5) * LANE_PX);
  const bend = 24 - 6 * (move.number % 6);
  const path = `M48 ${from}C${bend} ${from} ${bend} ${to} 48 ${to}`;
  const motion = h("animateMotion", {
    path,
    dur: "1.5s",
    begin: `${-move.number % 6 / 4}s`,
    repeatCount: "indefinite",
  });
  return !lanes.includes(-1) &&
    h(
      "g",
      { class: move.class, key: move.number },
      h("path", { d: `${path}m-5 -4l5 4l-5 4` }),
      h("circle", { r: 4 }, motion),
    );
}
