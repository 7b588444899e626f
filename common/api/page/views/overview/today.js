// Today's tokens, time to the first token and energy, by the viewer's clock.

import { barChart, lineChart } from "../../charts.js";
import { h } from "../../dom.js";
import { compact, count, energy, latency, midnight } from "../../format.js";
import { bucketTokens, poll } from "../../state.js";
import { stat } from "../../widgets.js";

const STEP_S = 1800;
const POLL_INTERVAL_MS = 10_000;

/** @param {number} nowS */
export function today(nowS) {
  const startS = midnight(nowS);
  const { value } = poll(`usage/series/${startS}/${STEP_S}`, POLL_INTERVAL_MS);
  if (!value) return null;
  const { total, buckets } = value;
  const day = { startS, endS: midnight(nowS, -1), stepS: STEP_S };
  /** @param {(bucket: Bucket) => number | null} read @returns {Point[]} */
  const series = (read) =>
    buckets.flatMap((bucket) => {
      const reading = read(bucket);
      return reading === null ? [] : [[bucket.at_s, reading]];
    });
  const cards = [
    [
      stat("Tokens today", compact(bucketTokens(total)), `in ${count(total.requests, "request")}`),
      barChart("Tokens each half hour", series(bucketTokens), { ...day, format: compact }),
    ],
    [
      stat("Time to first token", latency(total.ttft_p50_ms), `median; p95 ${latency(total.ttft_p95_ms)}`),
      lineChart("Median time to first token", series((bucket) => bucket.ttft_p50_ms), {
        ...day,
        format: latency,
        tone: "interactive",
      }),
    ],
    [
      stat("Energy today", energy(total.joules), total.joules === null ? "not measured" : "for answers"),
      barChart("Energy each half hour", series((bucket) => bucket.joules), { ...day, format: energy, tone: "energy" }),
    ],
  ];
  return h("section", { class: "grid", "aria-label": "Today" }, cards.map((card) => h("div", { class: "card" }, card)));
}
