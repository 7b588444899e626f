// A Mac's power, memory, swap and tokens over the last hour or day.

import { may } from "../../access.js";
import { lineChart } from "../../charts.js";
import { h } from "../../dom.js";
import { number, sentence, size } from "../../format.js";
import { changed, poll } from "../../state.js";
import { hint } from "../../widgets.js";

const POLL_INTERVAL_MS = 10_000;
const MIB = 2 ** 20;
const SPANS = [{ label: "Hour", spanS: 3600 }, { label: "Day", spanS: 86_400 }];
const MIN_SPAN_S = 120;
/** Longer than the pause between two reports, which would otherwise break the line. */
const MIN_STEP_S = 5;
const MAX_POINTS = 144;

let chosen = SPANS[0];

/** @param {number} mib */
const mebibytes = (mib) => size(mib * MIB);

/** @param {Mac} mac @param {number} nowS */
export function historyCharts({ id, comfort_watts }, nowS) {
  if (!may("GET", "nodes/{node}/history/{series}/{span_s}")) return null;
  /**
   * @param {string} title @param {string} series
   * @param {Pick<import("../../charts.js").Axes, "format" | "limit" | "tone">} axes
   */
  const chart = (title, series, axes) => {
    const { value, error } = poll(`nodes/${id}/history/${series}/${chosen.spanS}`, POLL_INTERVAL_MS);
    const { points, startS, stepS } = averaged(value?.nodes[id] ?? [], nowS);
    const figure = lineChart(title, points, { startS, endS: nowS, stepS, ...axes });
    return h("div", { class: "card" }, h("h3", {}, title), error ? hint(sentence(error)) : figure);
  };
  const power = comfort_watts === null ? "Power" : "Power against its budget";
  return [
    h("div", { class: "mac-bar" }, h("h2", {}, "History"), h("div", { class: "actions" }, SPANS.map(spanButton))),
    h(
      "div",
      { class: "grid wide" },
      chart(power, "power", { format: (watts) => number(watts, "W"), limit: comfort_watts, tone: "energy" }),
      chart("Tokens a second", "token_rate", { format: (rate) => number(rate, "tok/s") }),
      chart("Free memory", "memory_available", { format: mebibytes, tone: "interactive" }),
      // The swap gate's limit is left out, because by default it applies to growth, not to the total.
      chart("Swap in use", "swap", { format: mebibytes, tone: "interactive" }),
    ),
  ];
}

/** @param {typeof chosen} span */
function spanButton(span) {
  const onclick = () => {
    chosen = span;
    changed();
  };
  return h("button", { type: "button", onclick, "aria-pressed": String(span === chosen) }, span.label);
}

/**
 * Reduces a history to means, oldest first. One that is shorter than the span fills the chart all the same.
 * @param {NodeHistories["nodes"][string]} samples @param {number} nowS
 */
function averaged(samples, nowS) {
  const spanS = Math.max(MIN_SPAN_S, ...samples.map(([ageS]) => ageS));
  const coarsestS = Math.max(MIN_STEP_S, ...samples.map(([, seconds]) => seconds));
  const stepS = coarsestS * Math.ceil(spanS / MAX_POINTS / coarsestS);
  /** @type {Map<number, {sum: number, seconds: number}>} */
  const steps = new Map();
  for (const [ageS, seconds, mean] of samples) {
    const atS = nowS - ageS + ageS % stepS;
    const step = steps.get(atS) ?? { sum: 0, seconds: 0 };
    steps.set(atS, { sum: step.sum + mean * seconds, seconds: step.seconds + seconds });
  }
  /** @type {Point[]} */
  const points = [...steps].map(([atS, { sum, seconds }]) => [atS, sum / seconds]);
  return { points: points.sort(([a], [b]) => a - b), startS: nowS - spanS, stepS };
}
