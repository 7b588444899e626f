// Adds a Mac: creates a join token, and follows the Mac until it reports.

import { admin } from "./api.js";
import { h } from "./dom.js";
import { report, state } from "./state.js";
import { macLink } from "./views/macs/parts.js";
import { badge, choice, copyable, field, form, hint, panel, primary, withCode } from "./widgets.js";

const TOKEN_TTL_MS = 600_000;

/** @type {{token: string, coordinator: string, name: string, known: Set<string>, untilMs: number} | null} */
let invitation = null;

addEventListener("signout", () => invitation = null);

export const addMac = () =>
  panel(
    "Add a Mac",
    hint("Install Pomona on the new Mac, then create the command with which it joins."),
    form(
      (values) => report(invite(values), ""),
      field("Name", { name: "name", required: true }),
      choice("Role", { name: "role" }, ["rack", "laptop", "rented"]),
      field("Hours, if rented", { name: "hours", type: "number", min: 1 }),
      primary("Create token", null),
      h("a", { class: "button", href: "#macs" }, "Close"),
    ),
    h("div", {}, arrival()),
    hint("If you can reach it with ssh, `pomona node add USER@HOST` installs, joins and starts it in one step."),
  );

/** @param {Record<string, string>} values */
async function invite({ name, role, hours }) {
  const lease = hours ? { ends_in_s: 3600 * Number(hours) } : undefined;
  const { token, coordinator } = await admin("POST", "tokens", { name, role, lease });
  invitation = {
    token,
    coordinator,
    name,
    known: new Set(state.macs.map((mac) => mac.id)),
    untilMs: Date.now() + TOKEN_TTL_MS,
  };
}

function arrival() {
  if (!invitation) return null;
  const { token, coordinator, name, known } = invitation;
  const mac = state.macs.find((mac) => mac.name === name && !known.has(mac.id));
  if (mac) invitation.untilMs = 0;
  if (mac && !mac.approved) return h("p", {}, badge("joined", "warn"), " ", macLink(mac), " waits for approval.");
  if (mac?.report) return h("p", {}, badge("arrived", "good"), " ", macLink(mac), " reports to the cluster.");
  if (mac) {
    return h("p", {}, badge("joined", "warn"), ` ${name}`, withCode(" has not started: run `pomona node` on it."));
  }
  if (Date.now() > invitation.untilMs) return null;
  // zsh takes the brackets of an IPv6 address for a pattern.
  const address = coordinator.startsWith("[") ? `'${coordinator}'` : coordinator;
  return [
    hint("Paste this on the new Mac within ten minutes. The token admits one machine."),
    copyable(`pomona join ${token} --coordinator ${address} --service`, "the command"),
    coordinator.startsWith("127.") &&
    hint("This coordinator listens on loopback. Run `pomona listen` on its machine to let other machines in."),
    h("p", {}, badge("waiting", "warn"), ` ${name} has not reported yet.`),
  ];
}
