// The unfinished batch jobs, each with its estimated end.

import { may } from "../../access.js";
import { h } from "../../dom.js";
import { count, duration, number, time } from "../../format.js";
import { poll } from "../../state.js";
import { badge, gauge, hint, panel, table, withCode } from "../../widgets.js";

/** The Activity page has all jobs. */
const MAX_JOBS = 5;

/** @param {number} nowS */
export function jobs(nowS) {
  if (!may("GET", "batches")) return null;
  const unfinished = (poll("batches").value ?? []).filter((job) => job.ended_s === null);
  if (unfinished.length === 0) return null;

  const rows = unfinished.slice(0, MAX_JOBS).map((job) => row(job, nowS));
  return panel(
    "Unfinished jobs",
    table("Progress of jobs", ["Job", "Lines", "Ends"], rows, ""),
    unfinished.length > MAX_JOBS && hint(`${unfinished.length - MAX_JOBS} more are on the Activity page.`),
  );
}

/** @param {BatchJob} job @param {number} nowS */
function row(job, nowS) {
  const done = job.succeeded + job.failed;
  return [
    [h("b", {}, job.input ?? `Job of ${count(job.lines, "request")}`), hint(job.owner)],
    gauge(`${number(done)} of ${number(job.lines)}`, done, job.lines, "batch"),
    [end(job, nowS), job.end_warning && hint(badge("warning", "warn"), " ", job.end_warning)],
  ];
}

/** @param {BatchJob} job @param {number} nowS */
function end({ estimated_end_s, waiting }, nowS) {
  if (estimated_end_s === undefined) return waiting ? ["Waits: ", withCode(waiting)] : "No estimate yet";

  const leftS = estimated_end_s - nowS;
  return leftS < 60 ? "Within a minute" : `In about ${duration(leftS)}, at ${time(estimated_end_s)}`;
}
