// What needs attention, each with its remedy.

import { h } from "../../dom.js";
import { macOf, poll, SLOW_POLL_INTERVAL_MS } from "../../state.js";
import { warnings } from "../../status.js";
import { badge, hint, panel, withCode } from "../../widgets.js";
import { macLink } from "../macs/parts.js";

/** More would push the map off the first screen. */
const UNFOLDED_ITEMS = 3;

export function attention() {
  const { value, status } = poll("attention", SLOW_POLL_INTERVAL_MS);
  if (status === 403) return warnings();
  const items = value?.items ?? [];
  const folded = items.slice(UNFOLDED_ITEMS);
  return items.length > 0 && panel(
    "Needs attention",
    list(items.slice(0, UNFOLDED_ITEMS)),
    folded.length > 0 && h("details", {}, h("summary", {}, `${folded.length} more`), list(folded)),
  );
}

/** @param {AttentionItem[]} items */
const list = (items) => h("ul", { class: "attention" }, items.map(row));

/** @param {AttentionItem} item */
function row({ severity, node, problem, remedy }) {
  const mac = node ? macOf(node) : undefined;
  return h(
    "li",
    {},
    badge(severity === "bad" ? "urgent" : "warning", severity),
    h("div", {}, h("b", {}, withCode(problem)), hint(remedy)),
    mac && macLink(mac),
  );
}
