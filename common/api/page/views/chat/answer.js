// Asks a model, and reads and measures its answer.

import { events, messageOf, request } from "../../api.js";
import { changed, nameOf } from "../../state.js";
import { blankAnswer, commit, SAVE_INTERVAL_MS } from "./conversation.js";

/** @import { Answer, Conversation, Prompt, Turn } from "./conversation.js" */

const MAX_TURNS = 200;
/** Of a chat, in characters. Each request holds all of it, and the endpoint takes 32 MiB. */
const MAX_LENGTH = 30 * 2 ** 20;
/** A shorter time between arrivals measures buffers, not the model. */
const MIN_RATE_SPAN_MS = 250;
/** Asks for the progress of a prefill each second. */
const PROGRESS_HEADER = { "x-pomona-progress": "true" };

/** @param {Prompt} prompt */
const lengthOf = ({ text, images }) => images.reduce((sum, { url }) => sum + url.length, text.length);

/** Adds the draft to the chat, or says why not. @param {Conversation} conversation @param {string} model */
export function send(conversation, model) {
  const { turns, draft } = conversation;
  const length = turns.reduce((sum, turn) => sum + lengthOf(turn.prompt) + turn.answer.text.length, lengthOf(draft));
  if (turns.length >= MAX_TURNS || length > MAX_LENGTH) {
    conversation.problem = lengthOf(draft) > MAX_LENGTH
      ? "This message is too large. Remove an image, or scale it down."
      : "This chat has no room for the message. Start a new chat.";
    changed();
    return false;
  }
  // The clock may have been set back, and two tabs may send at once.
  const order = Math.max(Date.now(), (parseInt(turns.at(-1)?.id ?? "") || 0) + 1);
  const id = `${order} ${Math.random()}`;
  commit(conversation, { kind: "prompt", id, value: { ...draft, text: draft.text.trim() } });
  Object.assign(draft, { text: "", images: [] });
  conversation.problem = "";
  answerLast(conversation, model);
  return true;
}

/** Replaces the answer of the last turn. @param {Conversation} conversation @param {string} model */
export async function answerLast(conversation, model) {
  const turn = conversation.turns.at(-1);
  if (!turn || conversation.pending) return;
  const body = {
    model,
    messages: history(conversation),
    temperature: conversation.settings.temperature ? Number(conversation.settings.temperature) : undefined,
    stream: true,
    stream_options: { include_usage: true },
  };
  /** @type {Answer} */
  const answer = { ...blankAnswer(), state: "running", model };
  const save = () => {
    answer.savedMs = Date.now();
    commit(conversation, { kind: "answer", id: turn.id, value: answer });
  };
  const { signal } = conversation.pending = new AbortController();
  save();
  const timer = setInterval(save, SAVE_INTERVAL_MS);
  // Leaving the page fails the request, which is no error of the answer.
  const leave = () => conversation.pending?.abort("interrupted");
  addEventListener("pagehide", leave);
  try {
    const sentMs = performance.now();
    await read(await request("POST", "v1/chat/completions", body, signal, PROGRESS_HEADER), answer, sentMs);
  } catch (error) {
    if (signal.aborted) answer.state = signal.reason === "interrupted" ? "interrupted" : "stopped";
    // `fetch` reports every failure of the network with this type.
    else if (error instanceof TypeError) answer.state = "interrupted";
    else Object.assign(answer, { state: "failed", error: messageOf(error) });
  }
  removeEventListener("pagehide", leave);
  clearInterval(timer);
  conversation.pending = null;
  save();
  changed();
}

/** The messages up to the last prompt. Turns without an answer are left out. @param {Conversation} conversation */
function history({ settings, turns }) {
  const system = settings.system.trim();
  const answered = turns.slice(0, -1).filter(({ answer }) => answer.text);
  return [
    ...system ? [{ role: "system", content: system }] : [],
    ...answered.flatMap((turn) => [userMessage(turn), { role: "assistant", content: turn.answer.text }]),
    ...turns.slice(-1).map(userMessage),
  ];
}

/** @param {Turn} turn */
function userMessage({ prompt: { text, images } }) {
  const parts = images.map(({ url }) => ({ type: "image_url", image_url: { url } }));
  return { role: "user", content: parts.length === 0 ? text : [...parts, ...text ? [{ type: "text", text }] : []] };
}

/** @param {Response} response @param {Answer} answer @param {number} sentMs */
async function read(response, answer, sentMs) {
  const first = response.headers.get("x-pomona-node");
  const cloud = response.headers.get("x-pomona-cloud");
  answer.machine = first ? nameOf(first) : cloud ? `cloud ${cloud}` : "";
  let finishReason = "";
  let decodeMs = 0;
  for await (const { error, choices, usage, pomona, prefill } of events(response)) {
    if (error) throw new Error(error.message);
    answer.prefill = prefill ?? answer.prefill;
    const { content, reasoning_content } = choices?.[0]?.delta ?? {};
    if (content || reasoning_content) {
      const elapsedMs = performance.now() - sentMs;
      answer.firstTokenMs ||= elapsedMs;
      decodeMs = elapsedMs - answer.firstTokenMs;
      answer.reasoning += reasoning_content ?? "";
      if (answer.reasoning && !answer.text) answer.reasoningMs = decodeMs;
      answer.text += content ?? "";
    }
    finishReason = choices?.[0]?.finish_reason ?? finishReason;
    if (usage) {
      const { node, decode_ms } = pomona?.[0] ?? {};
      const hasMoved = node && node !== first;
      if (hasMoved) answer.machine += `, then ${nameOf(node)}`;
      // An engine times only its own part of an answer.
      const spanMs = (!hasMoved && decode_ms) || (decodeMs >= MIN_RATE_SPAN_MS ? decodeMs : 0);
      answer.tokens = usage.completion_tokens ?? 0;
      answer.tokensPerS = spanMs && 1000 * Math.max(0, answer.tokens - 1) / spanMs;
      answer.unseenImages = usage.unseen_images ?? 0;
    }
    changed();
  }
  answer.state = !finishReason ? "interrupted" : finishReason === "length" ? "length" : "done";
}
