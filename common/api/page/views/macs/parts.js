// What the list of Macs and a Mac's page share.

import { identity } from "../../access.js";
import { h } from "../../dom.js";
import { number, size } from "../../format.js";
import { state } from "../../state.js";
import { clusterStatus } from "../../status.js";
import { gauge } from "../../widgets.js";

/** False while a Mac that is not listed may exist all the same. */
export const areMacsKnown = () => identity()?.role === "rented" ? Boolean(clusterStatus()) : !state.problem;

/** @param {Mac} mac */
export const macLink = ({ id, name }) => h("a", { href: `#macs/${id}` }, name);

/** @param {Mac} mac */
export function powerGauge({ report, comfort_watts: budget }) {
  if (!report) return "–";
  const { watts, power_source } = report;
  if (watts === null) return "not measured";
  const against = budget === null ? ", no budget" : ` of ${number(budget, "W")}`;
  const label = number(watts, "W") + against + (power_source === "scripted" ? " (scripted)" : "");
  return gauge(label, watts, budget, budget !== null && watts > budget ? "bad" : "energy");
}

/** @param {Mac} mac */
export function memoryGauge({ report }) {
  if (report?.memory_total == null || report.memory_available === null) return "–";
  const used = Math.max(0, report.memory_total - report.memory_available);
  return gauge(`${size(used)} of ${size(report.memory_total)}`, used, report.memory_total, "interactive");
}
