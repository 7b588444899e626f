// Charts over time. They stretch with their card, so their labels are HTML beside the SVG.

import { h } from "./dom.js";

const WIDTH = 1000;
const HEIGHT = 100;
const MINUTE_S = 60;
const DAY_S = 86_400;
/** The share of its step that a bar fills. */
const BAR_FILL = 0.72;
const SECONDS = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
const CLOCK = new Intl.DateTimeFormat(undefined, { hour: "numeric", minute: "2-digit" });
const DAY = new Intl.DateTimeFormat(undefined, { month: "short", day: "numeric" });

/**
 * @typedef {object} Axes
 * @property {number} startS
 * @property {number} endS
 * @property {number} stepS The width of a bar. A line breaks where a step has no point.
 * @property {(value: number) => string} format
 * @property {number | null} [limit] Drawn as a dashed line, with its value above the chart.
 * @property {string} [tone] A class that sets the colour.
 */

/** @typedef {{x: (atS: number) => number, y: (value: number) => number, when: (atS: number) => string}} Scales */

/** @param {string} label @param {Point[]} points Each at the start of its step. @param {Axes} axes */
export const barChart = (label, points, axes) =>
  chart(label, points, axes, ({ x, y, when }) => {
    const step = x(axes.startS + axes.stepS);
    return points.filter(([, value]) => value > 0).map(([atS, value]) => {
      const height = Math.max(1, HEIGHT - y(value));
      const box = { x: x(atS) + step * (1 - BAR_FILL) / 2, y: HEIGHT - height, width: step * BAR_FILL, height };
      return h("rect", box, h("title", {}, `${when(atS)}: ${axes.format(value)}`));
    });
  });

/** @param {string} label @param {Point[]} points Oldest first. @param {Axes} axes */
export const lineChart = (label, points, axes) =>
  chart(label, points, axes, ({ x, y }) =>
    unbrokenRuns(points, axes.stepS).map((run) => {
      const corners = run.map(([atS, value]) => `${x(atS)},${y(value)}`).join("L");
      return [
        h("path", { class: "area", d: `M${corners}V${HEIGHT}H${x(run[0][0])}Z` }),
        // A lone point shows as the round cap of a line without length.
        h("path", { class: run.length > 1 ? "line" : "line dot", d: `M${corners}h0` }),
      ];
    }));

/**
 * The indices from the first to the last step with data. They are widened to `minSteps`, so that no bar fills a chart.
 * @param {boolean[]} hasData Of each step, oldest first. @param {number} minSteps
 * @returns {[first: number, end: number]} The end is exclusive.
 */
export function stepsWithData(hasData, minSteps) {
  const first = hasData.indexOf(true);
  const end = Math.max(minSteps, first < 0 ? hasData.length : hasData.lastIndexOf(true) + 1);
  return [Math.min(first < 0 ? end : first, end - minSteps), end];
}

/** @param {Point[]} points @param {number} stepS */
function unbrokenRuns(points, stepS) {
  /** @type {Point[][]} */
  const runs = [];
  points.forEach((point, nth) => {
    if (nth === 0 || point[0] - points[nth - 1][0] >= 2 * stepS) runs.push([]);
    runs[runs.length - 1].push(point);
  });
  return runs;
}

/** @param {string} label @param {Point[]} points @param {Axes} axes @param {(scales: Scales) => Child} marks */
function chart(label, points, { startS, endS, format, limit, tone = "accent" }, marks) {
  const highest = Math.max(0, ...points.map(([, value]) => value));
  const top = Math.max(highest, limit ?? 0);
  const spanS = endS - startS;
  const clock = spanS > 2 * DAY_S ? DAY : spanS < 2 * MINUTE_S ? SECONDS : CLOCK;
  /** @type {Scales} */
  const scales = {
    x: (atS) => Math.round(10 * WIDTH * (atS - startS) / spanS) / 10,
    y: (value) => Math.round(10 * HEIGHT * (1 - value / (top || 1))) / 10,
    when: (atS) => clock.format(1000 * atS),
  };

  const limitLabel = limit != null && `limit ${format(limit)}`;
  const summary = highest > 0 ? `${label}: at most ${format(highest)}` : `${label}: nothing so far`;
  return h(
    "figure",
    { class: "chart", role: "img", "aria-label": limitLabel ? `${summary}, ${limitLabel}` : summary },
    h(
      "div",
      {},
      h("span", {}, top > 0 ? format(top) : "Nothing so far"),
      limitLabel && h("span", { class: "limit-label" }, limitLabel),
    ),
    h(
      "svg",
      { class: tone, viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" },
      h("path", { class: "rules", d: `M0 0H${WIDTH}M0 ${HEIGHT / 2}H${WIDTH}` }),
      h("g", {}, marks(scales)),
      limit != null && h("path", { class: "limit", d: `M0 ${scales.y(limit)}H${WIDTH}` }),
    ),
    h("p", {}, [startS, (startS + endS) / 2, endS].map((atS) => h("span", {}, scales.when(atS)))),
  );
}
