// Has the endpoint parse answers, one request at a time.

import { Refusal, request } from "../../api.js";
import { changed } from "../../state.js";

/**
 * A node of `common/api/src/endpoint/page/markdown/tree.rs`.
 * @typedef {string | Branch} Markdown
 * @typedef {{tag: string, children: Markdown[], level?: number, language?: string, start?: number,
 *   checked?: boolean, align?: string[], href?: string}} Branch
 */
/** @typedef {{source: string, nodes: Markdown[], dueMs: number, failures: number}} Parsed Of an answer's start. */

/** The endpoint's limit, which counts bytes. */
const MAX_LENGTH = 256 * 1024;
const MIN_INTERVAL_MS = 100;
/** Each request holds the whole text, so a long one is sent less often. */
const CHARACTERS_PER_MS = 100;
const TIMEOUT_MS = 10_000;
const RETRY_DELAY_MS = 2000;
const MAX_FAILURES = 4;

/** @type {WeakMap<object, Parsed>} */
const known = new WeakMap();
/** @type {{parsed: Parsed, source: string} | null} */
let next = null;
let isBusy = false;

/**
 * What is parsed of a text so far. The rest is asked for, and the view is drawn again when it is there.
 * @param {object} owner The same object while the text grows. @param {string} text
 */
export function parse(owner, text) {
  let parsed = known.get(owner);
  if (!parsed || !text || !text.startsWith(parsed.source)) {
    parsed = { source: "", nodes: [], dueMs: 0, failures: 0 };
    known.set(owner, parsed);
  }
  // The parser drops final white space, so that stays in the rest.
  const source = text.trimEnd();
  if (source.length > MAX_LENGTH) parsed.failures = MAX_FAILURES;
  if (source !== parsed.source && parsed.failures < MAX_FAILURES && parsed.dueMs <= performance.now()) {
    // The last call of a frame wins, so the newest answer comes first.
    next = { parsed, source };
    queueMicrotask(sendNext);
  }
  return parsed;
}

async function sendNext() {
  const wanted = next;
  next = null;
  if (!wanted || isBusy) return;
  const { parsed, source } = wanted;
  isBusy = true;
  try {
    const nodes = await (await request("POST", "page/markdown", source, AbortSignal.timeout(TIMEOUT_MS))).json();
    if (!Array.isArray(nodes)) throw new Error("not a tree");
    Object.assign(parsed, { source, nodes, failures: 0 });
  } catch (error) {
    const isFinal = error instanceof Refusal && [400, 404, 413].includes(error.status);
    parsed.failures = isFinal ? MAX_FAILURES : parsed.failures + 1;
  }
  isBusy = false;
  const delayMs = RETRY_DELAY_MS * parsed.failures + MIN_INTERVAL_MS + source.length / CHARACTERS_PER_MS;
  parsed.dueMs = performance.now() + delayMs;
  setTimeout(changed, Math.ceil(delayMs));
  changed();
}
