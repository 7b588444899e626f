import { h } from "../dom.js";
import { duration, energy, number, sentence, time, words } from "../format.js";
import { changed, poll } from "../state.js";
import { badge, field, hint, table } from "../widgets.js";

const PRICE_ITEM = "price-per-kwh";
const JOULES_PER_KWH = 3.6e6;
const SHOWN_JOBS = 100;
const MONEY = new Intl.NumberFormat("en", { minimumFractionDigits: 2, maximumFractionDigits: 4 });
/** @type {Record<string, string>} */
const TONES = { completed: "good", failed: "bad", expired: "warn" };

/** @type {View} */
export const batches = {
  label: "Batches",
  question: "How far are the batches?",
  openTo: "operator",
  render({ now_s }) {
    const { value, error } = poll("batches");
    const price = localStorage.getItem(PRICE_ITEM) ?? "";
    const jobs = value ?? [];
    const rows = jobs.slice(0, SHOWN_JOBS).map((job) => row(job, now_s, parseFloat(price)));
    const columns = ["Batch", "Status", "Lines", "Machines", "Tokens", "Energy", "Cost"];
    const whenEmpty = error ? sentence(error) : value ? "There is no batch yet: try pomona batch run." : "Loading…";
    return [
      h(
        "form",
        { onsubmit: (event) => event.preventDefault() },
        field("Price of a kWh", { type: "number", min: 0, step: "any", value: price, onchange: setPrice }),
      ),
      hint("Cost is the measured energy of your own Macs at this price. pomona report adds rent."),
      h("div", { class: "batches" }, table("Batches", columns, rows, whenEmpty)),
      jobs.length > rows.length && hint(`${number(jobs.length - rows.length)} older batches are not shown.`),
    ];
  },
};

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
  return [
    [job.input ?? job.endpoint, [job.model, job.has_key ? owner : `no key, at ${owner}`, job.id].map(detail)],
    [badge(words(job.status), TONES[job.status] ?? ""), [timing(job, nowS), job.error, job.waiting].map(detail)],
    [
      h("label", {}, `${number(done)} of ${number(lines)}`, h("progress", { max: lines || 1, value: done })),
      failed > 0 && hint(`${number(failed)} failed`),
    ],
    job.machines.map(({ name, lines }) => h("div", {}, `${name}: ${number(lines)}`)),
    [number(allTokens), hint(`${number(tokens.completion)} generated, ${number(tokens.cached)} cached`)],
    [energy(joules), isPartlyMetered && hint(`for ${Math.floor(100 * metered_tokens / allTokens)} % of the tokens`)],
    cost(job.own_joules, price),
  ];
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
