// Today's tokens, time to the first token and energy, by the viewer's clock.

import { barChart, lineChart, stepsWithData } from "../../charts.js";
import { h } from "../../dom.js";
import { compact, count, energy, latency, midnight } from "../../format.js";
import { bucketTokens, poll } from "../../state.js";
import { stat } from "../../widgets.js";

/** The shortest step of the ledger. */
const STEP_S = 900;
const MIN_STEPS = 4;
const POLL_INTERVAL_MS = 10_000;

/** @param {number} nowS */
export function today(nowS) {
  const startS = midnight(nowS);
  const { value } = poll(`usage/series/${startS}/${STEP_S}`, POLL_INTERVAL_MS);
  if (!value) return null;
  const { total, buckets } = value;
  const [first, end] = stepsWithData(buckets.map((bucket) => bucket.requests > 0), MIN_STEPS);
  const span = { startS: startS + first * STEP_S, endS: startS + end * STEP_S, stepS: STEP_S };
  /** @param {(bucket: Bucket) => number | null} read @returns {Point[]} */
  const series = (read, offsetS = 0) =>
    buckets.flatMap((bucket) => {
      const reading = read(bucket);
      return reading === null ? [] : [[bucket.at_s + offsetS, reading]];
    });
  const cards = [
    [
      stat("Tokens today", compact(bucketTokens(total)), `in ${count(total.requests, "request")}`),
      barChart("Tokens in 15 minutes", series(bucketTokens), { ...span, format: compact }),
    ],
    [
      stat("Time to first token", latency(total.ttft_p50_ms), `interactive, median; p95 ${latency(total.ttft_p95_ms)}`),
      lineChart("Median time to first token", series((bucket) => bucket.ttft_p50_ms, STEP_S / 2), {
        ...span,
        format: latency,
        tone: "interactive",
      }),
    ],
    [
      stat("Energy today", energy(total.joules), total.joules === null ? "not measured" : "for answers"),
      barChart("Energy in 15 minutes", series((bucket) => bucket.joules), { ...span, format: energy, tone: "energy" }),
    ],
  ];
  return h("section", { class: "grid", "aria-label": "Today" }, cards.map((card) => h("div", { class: "card" }, card)));
}
