// Draws a prompt and its answer.

import { h } from "../../dom.js";
import { count, latency, number, sentence } from "../../format.js";
import { prefillGauge, withCode } from "../../widgets.js";
import { answerLast } from "./answer.js";
import { modelOf } from "./conversation.js";
import { copyButton } from "../../copy.js";
import { markdown } from "./markdown.js";

/** @import { Answer, Conversation, Turn } from "./conversation.js" */

/** @type {Partial<Record<Answer["state"], string>>} */
const ENDINGS = {
  length: "The answer was cut off at the length limit.",
  stopped: "You stopped this answer.",
  interrupted: "The answer was interrupted: the page was closed, or its connection was lost.",
};

/** @param {Conversation} conversation @param {Turn} turn @param {string[]} models */
export function messages(conversation, turn, models) {
  const { id, prompt, answer } = turn;
  const isRunning = answer.state === "running";
  const mayRetry = !isRunning && turn === conversation.turns.at(-1) && models.length > 0;
  const retry = () => answerLast(conversation, modelOf(conversation, models));
  const unseen = answer.unseenImages > 0 && `The model did not get ${count(answer.unseenImages, "image")}.`;
  return h(
    "div",
    { key: id, class: "turn" },
    h(
      "div",
      { class: "prompt" },
      prompt.images.map(({ name, url }) => h("img", { src: url, alt: name })),
      prompt.text && h("p", {}, prompt.text),
    ),
    h(
      "div",
      { class: "answer" },
      answer.reasoning && reasoning(answer),
      markdown(turn, answer.text),
      isRunning && !answer.text && !answer.reasoning && waiting(answer),
      answer.error && h("p", { class: "note bad" }, withCode(sentence(answer.error.replace(/\.$/, "")))),
      [ENDINGS[answer.state], unseen].map((note) => note && h("p", { class: "note" }, note)),
      h(
        "div",
        { class: "figures" },
        h("p", { class: "hint" }, figures(answer)),
        !isRunning && answer.text && copyButton(answer.text.trim(), "answer", id),
        mayRetry && h("button", { type: "button", class: "quiet", onclick: retry }, "Retry"),
      ),
    ),
  );
}

/** @param {Answer} answer */
const waiting = ({ prefill }) =>
  prefill ? prefillGauge(prefill) : h("p", { class: "hint waiting" }, "Waiting for the model…");

/** @param {Answer} answer */
function reasoning({ state, text, reasoning, reasoningMs }) {
  const summary = state === "running" && !text ? "Reasoning…" : `Reasoned for ${latency(Math.ceil(reasoningMs))}`;
  return h("details", {}, h("summary", {}, summary), h("p", {}, reasoning.trim()));
}

/** @param {Answer} answer */
const figures = ({ model, machine, tokensPerS, firstTokenMs, tokens }) =>
  [
    machine ? `${model} on ${machine}` : model,
    tokensPerS && number(tokensPerS, "tok/s"),
    firstTokenMs && `TTFT\u00a0${latency(firstTokenMs)}`,
    tokens && count(tokens, "token"),
  ].filter(Boolean).join(" · ");
