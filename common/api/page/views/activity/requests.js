// The latest requests, with where each ran and how it went.

import { identity, may } from "../../access.js";
import { h } from "../../dom.js";
import { latency, number, time, words } from "../../format.js";
import { nameOf, poll, SLOW_POLL_INTERVAL_MS, state } from "../../state.js";
import { clusterStatus } from "../../status.js";
import { badge, empty, hint, table } from "../../widgets.js";
import { keyName } from "../keys/names.js";
import { filterForm, matches } from "./filters.js";
import { more } from "./more.js";

const COLUMNS = ["Time", "From", "Model", "Mac", "Class", "First token", "Prompt", "Tokens", "Energy", "Outcome"];

/** @param {number} limit @param {Endpoint} endpoint */
export function requestTable(limit, { usage, is_operator, is_node }) {
  const gathered = may("GET", "usage") ? poll("usage", SLOW_POLL_INTERVAL_MS).value?.latest : undefined;
  const records = new Map(gathered?.map((record) => [record.request, record]));
  const here = is_operator ? servingMachine(is_node) : undefined;
  // This endpoint's own are here before the coordinator has gathered them, and have their reuse.
  for (const own of usage.requests) {
    records.set(own.request, { ...own, sender: records.get(own.request)?.sender ?? here });
  }

  const all = [...records.values()].sort((a, b) => b.at_ms - a.at_ms);
  if (all.length === 0) {
    return h("div", { class: "card" }, empty("No request yet", "Each is listed here when it ends."));
  }
  const facets = all.map(facetsOf);
  const found = all.filter((_, nth) => matches(facets[nth]));
  const none = empty("No request matches", `The filters apply to the latest ${number(all.length)}.`);
  return [
    filterForm(facets),
    found.length > 0
      ? table("Requests", COLUMNS, found.slice(0, limit).map(row), "")
      : h("div", { class: "card" }, none),
    more(limit, found.length, "requests"),
    !gathered &&
    hint(`These are ${is_operator ? "the" : "your key's"} latest requests that ended at ${location.host}.`),
  ];
}

/** The name of the machine whose endpoint serves the page. Needs a session. @param {boolean} isNode */
function servingMachine(isNode) {
  if (isNode) {
    const node = identity()?.node;
    return node ? nameOf(node) : undefined;
  }
  const own = clusterStatus()?.coordinators?.find((coordinator) => coordinator.this);
  return own && (state.macs.find((mac) => mac.coordinator === own.number) ?? own).name;
}

/** The name of a request's key, or else of the machine that sent it. @param {UsageRecord} record */
const senderName = ({ key, sender }) => (!key && sender) || keyName(key);

/** @param {UsageRecord} record @returns {import("./filters.js").Facets} */
const facetsOf = (record) => ({
  id: record.request,
  Model: [record.model],
  Mac: places(record),
  Class: [record.class],
  From: [senderName(record)],
  Outcome: [outcome(record)[0]],
});

/** Where it ended, and then where it began if it moved. @param {UsageRecord} record */
function places({ first_node, answers, cloud }) {
  const node = answers.at(0)?.node ?? first_node;
  if (!node) return cloud ? [`cloud ${cloud}`] : [];
  return first_node && first_node !== node ? [nameOf(node), nameOf(first_node)] : [nameOf(node)];
}

/** @param {UsageRecord} record */
function row(record) {
  const { answers } = record;
  const answer = answers.at(0);
  const [place, origin] = places(record);
  const joules = answers.flatMap((answer) => answer.joules ?? []);
  return [
    time(record.at_ms / 1000),
    [senderName(record), !record.key && record.sender && hint("no key")],
    [record.model, record.fingerprint && hint(record.fingerprint)],
    [place ?? "–", origin && hint(`moved from ${origin}`)],
    [badge(record.class, record.class), hint(`by ${words(record.class_reason)}`)],
    [latency(record.first_token_ms), answer?.queue_ms != null && hint(`waited ${latency(answer.queue_ms)}`)],
    prompt(record),
    [number(answers.reduce((sum, answer) => sum + answer.completion_tokens, 0)), drafts(record)],
    [
      number(joules.length ? joules.reduce((a, b) => a + b) : null, "J"),
      answer?.power_source === "scripted" && hint("scripted"),
      origin && joules.length > 0 && hint("after the move"),
    ],
    badge(...outcome(record)),
  ];
}

/**
 * The first answer's prompt tokens, and their sources if any were cached.
 * @param {UsageRecord} record
 */
function prompt({ answers, reuse }) {
  const answer = answers.at(0);
  if (!answer?.cached_tokens) return number(answer?.prompt_tokens);
  const cached = Math.min(answer.cached_tokens, answer.prompt_tokens);
  const saved = reuse?.at(0);
  const tiers = saved
    ? {
      "from memory": cached - saved.disk_tokens - saved.peer_tokens,
      "from disk": saved.disk_tokens,
      "from another Mac": saved.peer_tokens,
    }
    : { cached };
  const sources = Object.entries({ ...tiers, prefilled: answer.prompt_tokens - cached });
  return [
    number(answer.prompt_tokens),
    sources.map(([source, tokens]) => tokens > 0 && hint(`${number(tokens)} ${source}`)),
  ];
}

/** @param {UsageRecord} record */
function drafts({ reuse = [] }) {
  const drafted = reuse.reduce((sum, answer) => sum + answer.drafted_tokens, 0);
  const accepted = reuse.reduce((sum, answer) => sum + answer.accepted_tokens, 0);
  return drafted > 0 && hint(`${number(accepted)} of ${number(drafted)} drafts accepted`);
}

/** @param {UsageRecord} record @returns {[word: string, tone: string]} */
function outcome({ outcome, missed }) {
  if (outcome === "left") return ["cancelled", ""];
  if (outcome !== "finished") return [words(outcome), "bad"];
  return missed ? [missed.includes("ttft") ? "late" : "slow", "warn"] : ["in time", "good"];
}
