// Batch jobs of all owners, with their progress and cost.

import { may } from "../../access.js";
import { admin } from "../../api.js";
import { h } from "../../dom.js";
import { count, duration, energy, number, sentence, time, words } from "../../format.js";
import { changed, poll, report } from "../../state.js";
import { badge, danger, empty, field, gauge, hint, table, withCode } from "../../widgets.js";
import { more } from "./more.js";

const PRICE_ITEM = "price-per-kwh";
const JOULES_PER_KWH = 3.6e6;
const COLUMNS = ["Job", "Status", "Lines", "Macs", "Tokens", "Energy", "Cost"];
const MONEY = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 4 });
/** @type {Record<string, string>} */
const TONES = { in_progress: "batch", completed: "good", failed: "bad", expired: "warn" };

/** @param {number} limit @param {Endpoint} endpoint */
export function jobTable(limit, { now_s }) {
  const { value: jobs, error } = poll("batches");
  if (!jobs) return hint(error ? sentence(error) : "Loading…");
  if (jobs.length === 0) {
    return h("div", { class: "card" }, empty("No job yet", withCode("`pomona batch run` submits a file of requests.")));
  }
  const price = localStorage.getItem(PRICE_ITEM) ?? "";
  const rows = jobs.slice(0, limit).map((job) => row(job, now_s, parseFloat(price)));
  const priceForm = h(
    "form",
    { class: "price", onsubmit: (event) => event.preventDefault() },
    field("Price of a kWh", { type: "number", min: 0, step: "any", value: price, onchange: setPrice }),
    hint("Cost is the measured energy of your own Macs at this price. `pomona report` adds rent."),
  );
  return [table("Jobs", COLUMNS, rows, ""), more(limit, jobs.length, "jobs"), priceForm];
}

/** @param {string | null} text */
const detail = (text) => text && hint(text);

/** @param {Event} event */
function setPrice(event) {
  localStorage.setItem(PRICE_ITEM, /** @type {HTMLInputElement} */ (event.target).value);
  changed();
}

/** @param {BatchJob} job @param {number} nowS @param {number} price NaN if none was given. */
function row(job, nowS, price) {
  const { owner, lines, failed, tokens, joules, metered_tokens } = job;
  const done = job.succeeded + failed;
  const allTokens = tokens.prompt + tokens.completion;
  const isPartlyMetered = joules !== null && metered_tokens < allTokens;
  const source = [job.model, !job.input && job.endpoint, job.has_key ? owner : `no key, at ${owner}`];
  const mayCancel = job.ended_s === null && job.status !== "cancelling" && may("POST", "batches/{id}/cancellation");
  return [
    [h("b", {}, titleOf(job)), hint(source.filter(Boolean).join(" · ")), hint(job.id)],
    [badge(words(job.status), TONES[job.status] ?? ""), [timing(job, nowS), job.error, job.waiting].map(detail)],
    [
      gauge(`${number(done)} of ${number(lines)}`, done, lines, TONES[job.status]),
      failed > 0 && hint(`${number(failed)} failed`),
      mayCancel && h("div", { key: job.id }, danger("Cancel", () => cancel(job), titleOf(job))),
    ],
    job.machines.length > 0 ? job.machines.map(({ name, lines }) => h("div", {}, `${name}: ${number(lines)}`)) : "–",
    [number(allTokens), hint(`${number(tokens.completion)} generated`), hint(`${number(tokens.cached)} cached`)],
    [energy(joules), isPartlyMetered && hint(`for ${Math.floor(100 * metered_tokens / allTokens)} % of the tokens`)],
    cost(job.own_joules, price),
  ];
}

/** Jobs of Anthropic's API have no file, and a file may have been deleted. @param {BatchJob} job */
const titleOf = ({ input, lines }) => input ?? `Job of ${count(lines, "request")}`;

/** @param {BatchJob} job */
function cancel(job) {
  const title = titleOf(job);
  if (!confirm(`Cancel ${title}? Its finished lines keep their results, and the others will not run.`)) return;
  return report(admin("POST", `batches/${job.id}/cancellation`), `Cancelled ${title}.`);
}

/** @param {BatchJob} job @param {number} nowS */
function timing({ created_s, expires_s, ended_s }, nowS) {
  if (ended_s === null) return `for ${duration(nowS - created_s)}, expires ${time(expires_s)}`;
  return `${time(ended_s)}, after ${duration(ended_s - created_s)}`;
}

/**
 * As in `pomona report`, rent includes the energy of rented Macs.
 * @param {number | null} ownJoules @param {number} price
 */
function cost(ownJoules, price) {
  if (ownJoules === null || !(price >= 0)) return number(null);
  const amount = ownJoules / JOULES_PER_KWH * price;
  return amount > 0 && amount < 1e-4 ? "< 0.0001" : MONEY.format(amount);
}
