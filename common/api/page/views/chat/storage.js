// Chats in IndexedDB. Prompts and answers are separate records, so that a growing answer rewrites no image.
// Drafts belong to one tab, and are in its session storage.

/** @import { Answer, Change, Prompt } from "./conversation.js" */

const STORE = "records";
/** Chats of different viewers and prefixes. Those that were used longest ago go first. */
const MAX_CHATS = 8;
const LOAD_TIMEOUT_MS = 10_000;
const IMAGE_URL = /^data:image\/(png|jpeg|webp|gif);base64,/;

/** @type {Promise<IDBDatabase> | null} */
let opened = null;

/** The drafts of this tab that were opened, by scope. @type {Map<string, Prompt>} */
const drafts = new Map();

// Phones discard a hidden tab without unloading it.
document.addEventListener("visibilitychange", saveDrafts);
addEventListener("beforeunload", (event) => {
  if (!saveDrafts()) event.preventDefault();
});

/** @template T @param {IDBRequest<T>} request @returns {Promise<T>} */
const outcome = (request) =>
  new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });

/** Keys are `[kind, scope, id]`, and an array sorts after every string. @param {...string} start */
const below = (...start) => IDBKeyRange.bound(start, [...start, []]);

async function open() {
  const request = indexedDB.open("chat");
  request.onupgradeneeded = () => request.result.createObjectStore(STORE);
  const database = await outcome(request);
  // The user has cleared the site's data.
  database.onclose = database.onversionchange = () => {
    database.close();
    opened = null;
  };
  return database;
}

/** @param {IDBTransactionMode} mode */
async function records(mode) {
  try {
    return (await (opened ??= open())).transaction(STORE, mode).objectStore(STORE);
  } catch (error) {
    opened = null;
    throw error;
  }
}

/**
 * The changes that rebuild a chat. Damaged records are left out.
 * @param {string} scope @param {Answer} blank Has the types of an answer's fields.
 * @returns {Promise<Change[]>}
 */
export async function load(scope, blank) {
  const read = records("readonly").then((store) =>
    Promise.all(["settings", "prompt", "answer"].map((kind) => outcome(store.getAll(below(kind, scope)))))
  );
  /** @type {Promise<never>} */
  const timeout = new Promise((_, reject) => setTimeout(reject, LOAD_TIMEOUT_MS));
  return (await Promise.race([read, timeout])).flat().filter((record) => isIntact(record, blank));
}

/** @param {unknown} record @param {Answer} blank */
function isIntact(record, blank) {
  const { kind, id, value } = Object(record);
  if (kind === "settings") return hasFields(value, { model: "", system: "" });
  if (typeof id !== "string") return false;
  if (kind === "answer") return hasFields(value, blank);
  return kind === "prompt" && isPrompt(value);
}

/** @param {Prompt} value */
const isPrompt = (value) =>
  hasFields(value, { text: "" }) && Array.isArray(value.images) && value.images.every(isImage);

/** @param {unknown} image */
const isImage = (image) => hasFields(image, { name: "", url: "" }) && IMAGE_URL.test(Object(image).url);

/** @param {unknown} value @param {object} example */
const hasFields = (value, example) =>
  Object.entries(example).every(([name, field]) => typeof Object(value)[name] === typeof field);

/** Fails if the storage is full or blocked. @param {string} scope @param {Change} change */
export async function save(scope, change) {
  const store = await records("readwrite");
  const { transaction } = store;
  if (change.kind === "clear") remove(store, scope, ["prompt", "answer"]);
  else store.put(change, [change.kind, scope, "id" in change ? change.id : ""]);
  if (change.kind === "settings" || change.kind === "prompt") noteUse(store, scope);
  await new Promise((resolve, reject) => {
    transaction.oncomplete = resolve;
    transaction.onabort = () => reject(transaction.error);
  });
}

/** @param {IDBObjectStore} store @param {string} scope */
function noteUse(store, scope) {
  const request = store.get("recent");
  request.onsuccess = () => {
    const before = Array.isArray(request.result) ? request.result.map(String) : [];
    const recent = [...new Set([scope, ...before])];
    for (const old of recent.splice(MAX_CHATS)) remove(store, old, ["settings", "prompt", "answer"]);
    store.put(recent, "recent");
  };
}

/** @param {IDBObjectStore} store @param {string} scope @param {string[]} kinds */
function remove(store, scope, kinds) {
  for (const kind of kinds) store.delete(below(kind, scope));
}

/** A viewer's draft, to be changed in place. @param {string} scope @returns {Prompt} */
export function draftOf(scope) {
  const draft = drafts.get(scope) ?? savedDraft(scope) ?? { text: "", images: [] };
  drafts.set(scope, draft);
  return draft;
}

/** @param {string} scope */
function savedDraft(scope) {
  try {
    const draft = JSON.parse(sessionStorage.getItem(`draft ${scope}`) ?? "null");
    return isPrompt(draft) ? draft : null;
  } catch {
    return null;
  }
}

/** Returns false if a part did not fit. Session storage takes about 5 MB, so each text goes first, alone. */
function saveDrafts() {
  let isComplete = true;
  for (const [scope, draft] of drafts) {
    try {
      for (const images of [[], draft.images]) {
        sessionStorage.setItem(`draft ${scope}`, JSON.stringify({ ...draft, images }));
      }
    } catch {
      isComplete = false;
    }
  }
  return isComplete;
}
