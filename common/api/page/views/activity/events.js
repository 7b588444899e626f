// What happened in the cluster: Macs that came and went, shedding, gates, tickets, placements, and answers that moved.

import { may } from "../../access.js";
import { admin } from "../../api.js";
import { lineChart } from "../../charts.js";
import { h } from "../../dom.js";
import { count, number, sentence, time, words } from "../../format.js";
import { nameOf, poll, report, state } from "../../state.js";
import { badge, button, empty, hint, table, withCode } from "../../widgets.js";
import { more } from "./more.js";

/** @typedef {{atS: number, names: string[], what: Child, why: Child}} Entry */

/** @type {Record<string, string>} */
const PRESENCE_TONES = { joined: "good", reopened: "good", returned: "good", drained: "warn", lost: "bad" };

/** @param {number} limit @param {Mac} [mac] Leaves out the events of other Macs. */
export function eventTable(limit, mac) {
  const [shedding, gates, plans] = [poll("shedding"), poll("gates"), poll("plan/moves")];
  const rules = gates.value?.rules ?? [];
  const entries = [
    ...(poll("presence").value ?? []).map(presenceChange),
    ...(shedding.value ?? []).map(shedStep),
    ...(gates.value?.transitions ?? []).map((event) => transition(event, rules)),
    ...(gates.value?.tickets ?? []).map((event) => ticket(event, rules)),
    ...(plans.value?.history ?? []).flatMap(placements),
    ...state.moves.map(movedAnswer),
  ].filter(({ names }) => !mac || names.includes(mac.name)).sort((a, b) => b.atS - a.atS);
  const rows = entries.slice(0, limit).map((
    { atS, names, what, why },
  ) => [time(atS), names.join(" to "), what, withCode(why)]);
  const error = shedding.error ?? gates.error ?? plans.error;
  const none = !error &&
    empty("No event so far", "Macs that come and go, shedding, gates, placements and moves are listed here.");
  return h(
    "div",
    { class: "events" },
    error && hint(sentence(error)),
    rows.length > 0
      ? table("Events", ["Time", "Mac", "Event", "Reason"], rows, "")
      : none && h("div", { class: "card" }, none),
    more(limit, entries.length, "events"),
  );
}

/** @param {AdminData["presence"][number]} event @returns {Entry} */
const presenceChange = ({ at_s, name, change, reason }) => ({
  atS: at_s,
  names: [name],
  what: badge(change, PRESENCE_TONES[change] ?? ""),
  why: reason,
});

/** @param {AdminData["shedding"][number]} step @returns {Entry} */
const shedStep = ({ at_s, name, level, reason }) => ({
  atS: at_s,
  names: [name],
  what: badge(`shedding: ${words(level)}`, level === "normal" ? "good" : "warn"),
  why: reason,
});

/** @param {AdminData["gates"]["transitions"][number]} event @param {GateRule[]} rules @returns {Entry} */
const transition = (event, rules) => ({
  atS: event.at_s,
  names: [event.name],
  what: badge(words(`${event.gate} gate: ${event.to}`), event.to === "clear" ? "good" : "warn"),
  why: evidence(event, event.at_s, rules),
});

/** @param {AdminData["gates"]["tickets"][number]} ticket @param {GateRule[]} rules @returns {Entry} */
function ticket(ticket, rules) {
  const label = `ticket ${ticket.number}`;
  const close = () => report(admin("DELETE", `gates/tickets/${ticket.number}`), `Closed ${label}.`);
  const mayClose = !ticket.closed && may("DELETE", "gates/tickets/{number}");
  return {
    atS: ticket.opened_s,
    names: [ticket.name],
    what: ticket.closed ? badge(`${label}, closed`, "") : badge(label, "bad"),
    why: [evidence(ticket, ticket.opened_s, rules), hint(ticket.text), mayClose && button("Close", close, label)],
  };
}

/** @param {AdminData["plan/moves"]["history"][number]} plan @returns {Entry[]} */
const placements = ({ at_s, moves }) =>
  moves.map((move) => ({
    atS: at_s,
    names: [move.name],
    what: badge(move.do, ""),
    why: `${move.model}: ${move.reason}`,
  }));

/** @param {Move} move @returns {Entry} */
const movedAnswer = (move) => ({
  atS: move.at_s,
  names: [nameOf(move.from), nameOf(move.to)],
  what: badge(`${move.class} answer moved`, move.class),
  why: `${move.reason ? `${nameOf(move.from)} ${move.reason}; ` : ""}the answer continued after ${
    count(move.tokens, "token")
  }`,
});

/**
 * The reason, and a chart of the readings against the gate's limit.
 * @param {GateEvent} event @param {number} endS The time of the event. @param {GateRule[]} rules
 */
function evidence({ gate, reason, samples }, endS, rules) {
  const spanS = Math.max(0, ...samples.map(({ ago_s }) => ago_s));
  if (spanS === 0) return reason;

  const rule = rules.find((rule) => rule.gate === gate);
  // Each sample of this gate is a single kill, while its limit applies to their number.
  const isCount = gate === "kills";
  /** @param {number} value */
  const format = (value) => isCount ? count(value, "kill") : number(value, rule?.unit);
  /** @type {Point[]} */
  const points = samples.map(({ ago_s, value }, nth) => [endS - ago_s, isCount ? nth + 1 : value]);
  // Samples have no fixed step, so no pause between them breaks the line.
  const axes = { startS: endS - spanS, endS, stepS: Infinity, format, limit: rule?.trips_above, tone: "interactive" };
  return [withCode(reason), lineChart(`Readings of the ${words(gate)} gate`, points, axes)];
}
