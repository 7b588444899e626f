import { may } from "../access.js";
import { number, time, words } from "../format.js";
import { nameOf, poll } from "../state.js";
import { badge, hint, table } from "../widgets.js";

const SHOWN_REQUESTS = 50;
const COLUMNS = ["Time", "Model", "Machine", "Class", "Waited", "First token", "Prompt", "Tokens", "Energy", "Outcome"];

/** @type {View} */
export const requests = {
  label: "Requests",
  question: "Why there?",
  openTo: "key",
  render({ usage }) {
    const gathered = may("GET", "usage") ? poll("usage").value?.latest : undefined;
    // This endpoint's own are here before the coordinator has gathered them, and have their reuse.
    const records = new Map([...gathered ?? [], ...usage.requests].map((record) => [record.request, record]));
    const latest = [...records.values()].sort((a, b) => b.at_ms - a.at_ms).slice(0, SHOWN_REQUESTS);
    const where = gathered ? "any endpoint" : location.host;
    return [
      hint(`The latest requests that ended at ${where}. The class decides which machines are asked first.`),
      table("Requests", COLUMNS, latest.map(row), "None has ended since this process started."),
    ];
  },
};

/** @param {UsageRecord} record */
function row(record) {
  const { first_node, answers } = record;
  const answer = answers.at(0);
  const node = answer?.node ?? first_node;
  const hasMoved = first_node && first_node !== node;
  const joules = answers.flatMap((answer) => answer.joules ?? []);
  return [
    time(record.at_ms / 1000),
    record.model,
    [
      node ? nameOf(node) : record.cloud && `cloud ${record.cloud}`,
      hasMoved && hint(`moved from ${nameOf(first_node)}`),
    ],
    [badge(record.class, record.class), hint(`by ${words(record.class_reason)}`)],
    number(answer?.queue_ms, "ms"),
    number(record.first_token_ms, "ms"),
    prompt(record),
    [number(answers.reduce((sum, answer) => sum + answer.completion_tokens, 0)), drafts(record)],
    [
      number(joules.length ? joules.reduce((a, b) => a + b) : null, "J"),
      answer?.power_source === "scripted" && hint("scripted"),
      hasMoved && joules.length > 0 && hint("after the move"),
    ],
    outcome(record),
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

/** @param {UsageRecord} record */
function outcome({ outcome, missed }) {
  if (outcome === "left") return badge("cancelled", "");
  if (outcome !== "finished") return badge(words(outcome), "bad");
  return missed ? badge(missed.includes("ttft") ? "late" : "slow", "warn") : badge("in time", "good");
}
