import { h } from "../dom.js";
import { number, size, words } from "../format.js";
import { HISTORY_S, state } from "../state.js";
import { badge, condition, hint, sparkline } from "../widgets.js";

/** @type {View} */
export const macs = {
  label: "Macs",
  question: "How are the Macs?",
  openTo: "operator",
  render: ({ now_s }) =>
    state.macs.length
      ? h("div", { class: "grid" }, state.macs.map((mac) => card(mac, now_s)))
      : hint("No Mac is known here."),
};

/** @param {Mac} mac @param {number} nowS */
function card(mac, nowS) {
  const [word, tone, reason] = condition(mac);
  return h(
    "article",
    { class: "card mac" },
    h("h2", {}, mac.name, badge(word, tone)),
    hint([mac.role, mac.report?.chip].filter(Boolean).join(" · ")),
    mac.report && readings(mac, mac.report, nowS),
    hint(reason),
  );
}

/** @param {Mac} mac @param {Readings} report @param {number} endS */
function readings({ id, comfort_watts: limit }, report, endS) {
  const budget = report.watts === null
    ? "power is not measured"
    : limit === null
    ? "no power budget"
    : `of ${number(limit, "W")}`;
  const facts = {
    "Battery": number(report.battery, "%") + (report.supply === "Battery" ? ", unplugged" : ""),
    "Heat": words(report.thermal ?? "–"),
    "Free memory": `${size(report.memory_available)} of ${size(report.memory_total)}`,
    "Swap": size(report.swap),
  };
  return [
    h(
      "p",
      {},
      h("b", { class: "big" }, number(report.watts, "W")),
      budget,
      report.power_source === "scripted" && " (scripted)",
    ),
    sparkline("Power in the last five minutes", state.watts.get(id) ?? [], { endS, spanS: HISTORY_S, limit }),
    h("dl", {}, Object.entries(facts).map(([name, value]) => [h("dt", {}, name), h("dd", {}, value)])),
  ];
}
