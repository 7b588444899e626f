import { PREFIX } from "../api.js";
import { h } from "../dom.js";
import { clusterStatus, warnings } from "../status.js";
import { changed, state } from "../state.js";
import { badge, choice, copyable, hint, noModel } from "../widgets.js";

const manual = await (await fetch("page/files/clients.md")).text();
const MANUAL_ADDRESS = "http://127.0.0.1:7710";
const MANUAL_PORT = "Port: 7710";
/** A viewer who came through a proxy's prefix needs it in every URL, even on this machine. */
const IS_LOCAL = !PREFIX && /^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);

/** Sections of the manual with a quoted note, or whose first block of code names the endpoint. */
const TOOLS = manual.split("\n## ").map((section) => ({
  name: section.split("\n")[0],
  note: section.match(/^> (.*)$/m)?.[1],
  file: section.match(/^`(~.*)`:$/m)?.[1],
  code: section.match(/```\w*\n(.*?)\n```/s)?.[1].replace(/ +# .*/g, "") ?? "",
})).filter(({ note, code }) => note || code.includes(MANUAL_ADDRESS));

let chosen = "";

/** @type {View} */
export const connect = {
  label: "Connect",
  question: "Where do I point my tool?",
  openTo: "all",
  render(endpoint) {
    const { models, not_ready, is_operator } = endpoint;
    const model = models.includes(chosen) ? chosen : models[0] ?? "my-model";
    const { label, origin, needsKey } = forTools(endpoint);
    const port = new URL(origin).port || (origin.startsWith("https:") ? "443" : "80");
    /** @param {string} code */
    const filled = (code) =>
      code.replaceAll(MANUAL_ADDRESS, origin)
        .replace(MANUAL_PORT, PREFIX ? `URL: ${origin}` : `Port: ${port}`)
        .replace(/\bnone\b/g, needsKey ? "YOUR_KEY" : "none")
        .replaceAll("my-model", () => model);
    const readiness = not_ready.length ? badge("not ready", "bad") : badge("ready", "good");
    return [
      // An endpoint is ready once any model answers, so it does not know of the others.
      is_operator && not_ready.length === 0 && warnings(),
      h(
        "section",
        { class: "card" },
        h("h2", {}, label, state.isConnected ? readiness : badge("unreachable", "bad")),
        h("div", {}, not_ready.map((reason) => h("p", {}, reason))),
        copyable(`${origin}/v1`, "the base URL"),
        label === "This Mac" && hint("For editors and agents: their requests run on this Mac first."),
        hint(
          needsKey
            ? "Every tool needs an API key. An operator creates one under Keys."
            : "No API key is needed on this machine.",
        ),
        models.length > 0 ? choice("Model", { onchange }, models, model) : noModel(),
      ),
      team(endpoint),
      h(
        "div",
        { class: "grid wide" },
        TOOLS.map(({ name, note, file, code }) =>
          h(
            "section",
            { class: "card" },
            h("h2", {}, name),
            note && hint(note),
            file && hint(file),
            copyable(filled(code), `settings for ${name}`),
          )
        ),
      ),
    ];
  },
};

/**
 * The endpoint for the viewer's tools: this Mac's node, else the one that serves the page.
 * @param {Endpoint} endpoint
 */
function forTools({ is_node, own_node, needs_key }) {
  const served = { origin: location.origin + PREFIX, needsKey: needs_key };
  if (!IS_LOCAL) return { ...served, label: is_node ? "Base URL" : "The team" };
  if (is_node) return { ...served, label: "This Mac" };
  if (!own_node) return { ...served, label: "Base URL" };
  return { origin: own_node.origin, needsKey: own_node.needs_key, label: "This Mac" };
}

/** @param {Endpoint} endpoint */
function team({ is_node, is_operator }) {
  if (!IS_LOCAL && !is_node) return false;
  const known = is_operator ? clusterStatus()?.team : null;
  /** @param {string} command */
  const code = (command) => h("code", {}, `pomona ${command}`);
  return h(
    "section",
    { class: "card" },
    h("h2", {}, "The team"),
    known?.url ? copyable(known.url, "the team's URL") : false,
    known?.url ? hint("For machines without Pomona. Every tool needs an API key there.") : known
      ? hint(
        "Closed to other machines. To open it, run ",
        code("key create NAME"),
        " and ",
        code("listen --http"),
        " on the coordinator's machine.",
      )
      : hint(code("status"), " shows the endpoint for machines without Pomona."),
  );
}

/** @param {Event} event */
function onchange(event) {
  chosen = /** @type {HTMLSelectElement} */ (event.target).value;
  changed();
}
