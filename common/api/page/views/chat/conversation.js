// One viewer's chat. Each change goes to memory, to storage and to the viewer's other tabs.

import { PREFIX } from "../../api.js";
import { changed } from "../../state.js";
import { draftOf, load, save } from "./storage.js";

/** @typedef {{name: string, url: string}} Attachment The URL holds the file. */
/** @typedef {{text: string, images: Attachment[]}} Prompt */
/** @typedef {ReturnType<typeof blankAnswer>} Answer */
/** @typedef {{id: string, prompt: Prompt, answer: Answer}} Turn Ids sort by age. */
/** @typedef {{model: string, system: string, temperature?: string}} Settings */
/**
 * @typedef {{kind: "settings", value: Settings} | {kind: "prompt", id: string, value: Prompt} |
 *   {kind: "answer", id: string, value: Answer} | {kind: "clear"}} Change
 */
/** @typedef {ReturnType<typeof blankConversation>} Conversation */

/** The tab that reads an answer saves it this often. */
export const SAVE_INTERVAL_MS = 500;
/** Silence after which that tab counts as closed. */
const ABANDONED_MS = 5000;

/** @type {Conversation | null} */
let current = null;

/** Figures are 0 where they are unknown. */
export const blankAnswer = () => ({
  /** @type {"running" | "done" | "length" | "stopped" | "failed" | "interrupted"} */
  state: "interrupted",
  text: "",
  reasoning: "",
  error: "",
  model: "",
  machine: "",
  tokens: 0,
  tokensPerS: 0,
  firstTokenMs: 0,
  reasoningMs: 0,
  unseenImages: 0,
  /** @type {Prefill | null} */
  prefill: null,
  savedMs: 0,
});

/** @param {string} scope */
const blankConversation = (scope) => ({
  scope,
  tabs: new BroadcastChannel(`chat ${scope}`),
  isLoaded: false,
  /** Whether the browser has refused a read or a write. */
  isUnsaved: false,
  settings: /** @type {Settings} */ ({ model: "", system: "" }),
  /** Counts changes of the settings by other tabs, after which their fields are made anew. */
  revision: 0,
  turns: /** @type {Turn[]} */ ([]),
  /** The answer that this tab reads. */
  pending: /** @type {AbortController | null} */ (null),
  draft: draftOf(scope),
  /** Why the draft, or a file for it, was refused. */
  problem: "",
  showsSystem: false,
});

/** The chat of the endpoint's viewer, which begins to load at the first call. @param {Endpoint} endpoint */
export function conversationOf({ is_operator, key }) {
  const scope = `${PREFIX} ${is_operator ? "operator" : key ? `key ${key.id}` : "guest"}`;
  if (current?.scope !== scope) {
    if (current) {
      current.pending?.abort();
      current.tabs.onmessage = null;
    }
    current = blankConversation(scope);
    restore(current);
  }
  const last = current.turns.at(-1)?.answer;
  if (last?.state === "running" && !current.pending && Date.now() - last.savedMs > ABANDONED_MS) {
    last.state = "interrupted";
  }
  return current;
}

/** @param {Conversation} conversation */
async function restore(conversation) {
  try {
    for (const change of await load(conversation.scope, blankAnswer())) apply(conversation, change);
  } catch {
    conversation.isUnsaved = true;
  }
  // If another tab still reads one, its next change says so.
  for (const { answer } of conversation.turns) if (answer.state === "running") answer.state = "interrupted";
  /** @param {MessageEvent<Change>} message */
  conversation.tabs.onmessage = ({ data }) => {
    if (data.kind === "settings") conversation.revision += 1;
    apply(conversation, data);
    changed();
  };
  conversation.isLoaded = true;
  changed();
}

/** @param {Conversation} conversation @param {Change} change */
export function commit(conversation, change) {
  if (!apply(conversation, change)) return;
  conversation.tabs.postMessage(change);
  // A cleared chat lacks nothing, whatever failed before.
  save(conversation.scope, change).then(() => conversation.isUnsaved && change.kind !== "clear", () => true)
    .then((isUnsaved) => conversation.isUnsaved = isUnsaved);
  changed();
}

/** Returns false for the answer of a turn that is gone. @param {Conversation} conversation @param {Change} change */
function apply(conversation, change) {
  switch (change.kind) {
    case "settings":
      conversation.settings = change.value;
      return true;
    case "prompt":
      conversation.turns.push({ id: change.id, prompt: change.value, answer: blankAnswer() });
      conversation.turns.sort((a, b) => a.id < b.id ? -1 : 1);
      return true;
    case "answer": {
      const turn = conversation.turns.find(({ id }) => id === change.id);
      if (turn) turn.answer = change.value;
      return Boolean(turn);
    }
    case "clear":
      conversation.pending?.abort();
      conversation.turns = [];
      conversation.problem = "";
      return true;
  }
}

/** The chosen model while the endpoint serves it. @param {Conversation} conversation @param {string[]} models */
export const modelOf = ({ settings }, models) => models.includes(settings.model) ? settings.model : models[0];
