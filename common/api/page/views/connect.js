// The URLs for tools, and the settings of one tool at a time.

import { may, outage } from "../access.js";
import { PREFIX } from "../api.js";
import { h } from "../dom.js";
import { number } from "../format.js";
import { clusterStatus } from "../status.js";
import { changed, poll, state } from "../state.js";
import { badge, choice, copyable, hint, noModel, withCode } from "../widgets.js";
import { needsRoot, ROOT_FILE, rootCard } from "./connect/root.js";

const manual = await (await fetch("page/files/clients.md")).text();
const MANUAL_ADDRESS = "http://127.0.0.1:7710";
/** The manual's address where it is no URL: among the exceptions of a proxy. */
const MANUAL_HOST = /\b127\.0\.0\.1(?=[,"])/g;
const MANUAL_PORT = "Port: 7710";
/** The sentence of a note that `withContext` carries out. */
const CONTEXT_ADVICE = /Replace 64000 [^.]*\./;
/** The settings in the manual that hold a limit of tokens, each up to its number. */
const LIMIT_SETTINGS = {
  context: /(model_context_window = |"context": |"max_tokens": )\d+/g,
  prompt: /(auto_compact_token_limit = |"maxInputTokens": )\d+/g,
  output: /("output": |"maxOutputTokens": )\d+/g,
};
const THIS_MACHINE = "This Mac";
const OTHER_MACHINE = "Another machine";
/** A viewer who came through a proxy's prefix needs it in every URL, even on this machine. */
const IS_LOCAL = !PREFIX && /^(localhost|127\.[\d.]+|\[::1\])$/.test(location.hostname);

const SECTIONS = manual.split("\n## ").map((section) => ({
  name: section.split("\n")[0],
  note: section.match(/^> (.*)$/m)?.[1],
  file: section.match(/^`(~.*)`:$/m)?.[1],
  code: section.match(/```\w*\n(.*?)\n```/s)?.[1] ?? "",
  start: section.match(/^Start it with:\n\n```sh\n(.*?)\n```/ms)?.[1],
  agent: section.match(/pomona launch (\w+)/)?.[1],
}));
const TRUST_LINES = SECTIONS.find(({ code }) => code.includes(ROOT_FILE))?.code ?? "";
/** Sections of the manual with a quoted note, or whose first block of code names the endpoint. */
const TOOLS = SECTIONS.filter(({ note, code }) => note || code.includes(MANUAL_ADDRESS));

/** @typedef {{origin: string, needsKey: boolean, isLocal: boolean}} Target The endpoint that a tool calls. */

const chosen = { tool: "", model: "", machine: THIS_MACHINE };

/** @param {Endpoint} endpoint */
export function connect(endpoint) {
  const { not_ready } = endpoint;
  const { label, origin, needsKey } = forTools(endpoint);
  const readiness = not_ready.length ? badge("not ready", "bad") : badge("ready", "good");
  const own = h(
    "section",
    { class: "card" },
    h("h3", {}, label, " ", state.isConnected ? readiness : badge("unreachable", "bad")),
    h("div", {}, not_ready.map((reason) => h("p", {}, withCode(reason)))),
    copyable(`${origin}/v1`, "the base URL"),
    hint(
      label === "This Mac" && "For editors and agents: their requests run on this Mac first. ",
      needsKey ? "Every tool needs an API key. An operator creates one under Keys." : "No API key is needed here.",
    ),
  );
  const teamUrl = endpoint.is_operator && !outage() ? clusterStatus()?.team?.url : null;
  const root = (needsRoot(origin) || (teamUrl && needsRoot(teamUrl))) && rootCard(TRUST_LINES);
  return h(
    "div",
    { key: "connect" },
    h("h2", {}, "Connect a tool"),
    h(
      "div",
      { class: "grid wide" },
      h("div", {}, own, team(endpoint), root),
      settings(endpoint, { origin, needsKey, isLocal: IS_LOCAL }, teamUrl),
    ),
  );
}

/** @param {Endpoint} endpoint @param {Target} own @param {string | null | undefined} teamUrl */
function settings({ models, declined, contexts, output_limits }, own, teamUrl) {
  // Agents' first prompts alone overflow a small context.
  const [longest] = models.filter((name) => !declined.includes(name)).sort((a, b) => contexts[b] - contexts[a]);
  const model = models.includes(chosen.model) ? chosen.model : longest ?? "my-model";
  const context = contexts[model] ?? 0;
  const { name, note, file, code, start, agent } = TOOLS.find((tool) => tool.name === chosen.tool) ?? TOOLS[0];

  const forOthers = own.isLocal && teamUrl && { origin: teamUrl.replace(/\/v1$/, ""), needsKey: true, isLocal: false };
  const target = (chosen.machine === OTHER_MACHINE && forOthers) || own;
  /** @param {string} text */
  const fill = (text) =>
    withTarget(withContext(text, context, output_limits[model]), target).replaceAll("my-model", () => model);
  const filled = fill(code);
  const recipe = [
    hint(
      needsRoot(target.origin) && filled.includes(target.origin) &&
        `${name} has to trust the root certificate on this page.`,
    ),
    hint(context > 0 ? note?.replace(CONTEXT_ADVICE, "").trim() || false : note),
    hint(file),
    copyable(filled, `settings for ${name}`),
    start && [hint("Start it with:"), copyable(fill(start), `the command for the settings of ${name}`)],
  ];

  return h(
    "section",
    { class: "card", "aria-label": "Settings" },
    h(
      "div",
      { class: "actions" },
      choice("Tool", { name: "tool", onchange }, TOOLS.map((tool) => tool.name), name),
      models.length > 0 ? choice("Model", { name: "model", onchange }, models, model) : noModel(),
      forOthers && choice("Runs on", { name: "machine", onchange }, [THIS_MACHINE, OTHER_MACHINE], chosen.machine),
    ),
    hint(context > 0 && `This model has a usable context of ${number(context)} tokens.`),
    agent
      ? [
        hint(target.isLocal ? "This starts it in a terminal:" : "Where Pomona is installed, this starts it:"),
        copyable(launchLine(agent, model, target), `the command that starts ${name}`),
        !code ? hint(note) : h(
          "details",
          { class: "recipe" },
          h("summary", {}, `${target.isLocal ? "Without that command" : "Elsewhere"}, save these settings`),
          recipe,
        ),
      ]
      : recipe,
  );
}

/**
 * Replaces the manual's limits of tokens by the model's own, which `pomona launch` uses too.
 * @param {string} code @param {number} context 0 if it is unknown. @param {number} output
 */
function withContext(code, context, output) {
  if (context === 0) return code;
  return code.replace(LIMIT_SETTINGS.context, (_, setting) => setting + context)
    .replace(LIMIT_SETTINGS.prompt, (_, setting) => setting + (context - output))
    .replace(LIMIT_SETTINGS.output, (_, setting) => setting + output);
}

/** @param {string} code @param {Target} target */
function withTarget(code, { origin, needsKey, isLocal }) {
  const port = new URL(origin).port || (origin.startsWith("https:") ? "443" : "80");
  return code.replace(/\bnone\b/g, needsKey ? "YOUR_KEY" : "none")
    .replace(MANUAL_HOST, new URL(origin).hostname.replace(/[[\]]/g, ""))
    .replaceAll(MANUAL_ADDRESS, origin)
    .replace(MANUAL_PORT, isLocal ? `Port: ${port}` : `URL: ${origin}`);
}

/** @param {string} agent @param {string} model @param {Target} target */
function launchLine(agent, model, { origin, needsKey, isLocal }) {
  return [
    needsKey && "POMONA_API_KEY=YOUR_KEY",
    `pomona launch ${agent} --model ${model}`,
    !isLocal && `--url '${origin.replaceAll("'", "%27")}'`,
    !isLocal && needsRoot(origin) && `--cacert ~/Downloads/${ROOT_FILE}`,
  ].filter(Boolean).join(" ");
}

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
  return h(
    "section",
    { class: "card", "aria-label": "The team's endpoint" },
    h("h3", {}, "The team"),
    teamState(is_operator),
  );
}

/** @param {boolean} isOperator */
function teamState(isOperator) {
  if (isOperator && outage()) return h("p", {}, badge("unknown", ""), " The cluster does not answer.");
  const known = isOperator && clusterStatus()?.team;
  if (!known) return hint("`pomona status` shows the endpoint for machines without Pomona.");

  const { url, unknown_on = [], down = {} } = known;
  if (!url && unknown_on.length === 0) {
    const hasNoKey = may("GET", "keys") && poll("keys").value?.length === 0;
    const commands = (hasNoKey ? "`pomona key create NAME` and " : "") + "`pomona listen --http`";
    return hint(`Closed to other machines. To open it, run ${commands} on the coordinator's machine.`);
  }
  /** @param {string} name */
  const unreachable = (name) =>
    Object.hasOwn(down, name)
      ? h("p", {}, badge("down", "bad"), ` The endpoint on ${name} does not answer. It was at ${down[name]}.`)
      : h("p", {}, badge("unknown", "warn"), ` ${name} is unreachable, so its endpoint is unknown.`);
  return [
    url && [
      copyable(url, "the team's URL"),
      hint("For machines outside the cluster. Each new key comes with an invitation."),
    ],
    unknown_on.map(unreachable),
  ];
}

/** @param {Event} event */
function onchange(event) {
  const { name, value } = /** @type {HTMLSelectElement} */ (event.target);
  Object.assign(chosen, { [name]: value });
  changed();
}
