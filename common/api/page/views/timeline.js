import { number, time, words } from "../format.js";
import { poll } from "../state.js";
import { badge, hint, sparkline, table } from "../widgets.js";

const MAX_ENTRIES = 100;

/** @type {View} */
export const timeline = {
  label: "Timeline",
  question: "What did the cluster do by itself?",
  openTo: "operator",
  render() {
    const [shedding, gates, plans] = [poll("shedding"), poll("gates"), poll("plan/moves")];
    /** @type {[number, ...Child[]][]} */
    const entries = [];
    for (const { at_s, name, level, reason } of shedding.value ?? []) {
      entries.push([at_s, name, badge(`shedding: ${words(level)}`, level === "normal" ? "good" : "warn"), reason]);
    }
    for (const event of gates.value?.transitions ?? []) {
      entries.push([
        event.at_s,
        event.name,
        badge(words(`${event.gate} gate: ${event.to}`), event.to === "clear" ? "good" : "warn"),
        evidence(event),
      ]);
    }
    for (const ticket of gates.value?.tickets ?? []) {
      const label = ticket.closed
        ? badge(`ticket ${ticket.number}, closed`, "")
        : badge(`ticket ${ticket.number}`, "bad");
      entries.push([ticket.opened_s, ticket.name, label, [evidence(ticket), hint(ticket.text)]]);
    }
    for (const { at_s, moves } of plans.value?.history ?? []) {
      for (const move of moves) entries.push([at_s, move.name, badge(move.do, ""), `${move.model}: ${move.reason}`]);
    }
    const rows = entries.sort((a, b) => b[0] - a[0]).slice(0, MAX_ENTRIES).map((
      [atS, ...rest],
    ) => [time(atS), ...rest]);
    return [
      hint(shedding.error ?? gates.error ?? plans.error),
      table("Timeline", ["Time", "Machine", "What", "Why"], rows, "Nothing so far."),
    ];
  },
};

/** @param {GateEvent} event */
function evidence({ reason, samples }) {
  const label = `Readings: ${samples.map(({ value }) => number(value)).join(", ")}`;
  const spanS = Math.max(0, ...samples.map(({ ago_s }) => ago_s));
  return [
    reason,
    spanS > 0 && sparkline(label, samples.map(({ ago_s, value }) => [-ago_s, value]), { endS: 0, spanS }),
  ];
}
