// What the page knows. Views read it, and `changed` has them drawn again.

import { admin, messageOf, Refusal } from "./api.js";

const POLL_INTERVAL_MS = 2000;
/** For responses that are large or rarely change. */
export const SLOW_POLL_INTERVAL_MS = 5000;

export const state = {
  /** @type {Endpoint | null} */
  endpoint: null,
  /** @type {Mac[]} */
  macs: [],
  /** @type {Move[]} */
  moves: [],
  /** @type {Flow[]} */
  flows: [],
  /** Names of machines that were removed. @type {Record<string, string>} */
  former: {},
  /** @type {Map<string, number>} */
  tokenRates: new Map(),
  /** Whether the endpoint itself answers. */
  isConnected: false,
  /** Why what is shown is not live. */
  problem: "",
  /** The outcome of the last action. */
  notice: "",
};

/** @type {Map<string, {dueMs: number, value?: unknown, error?: string, status?: number}>} */
const polled = new Map();
const byName = new Intl.Collator(undefined, { numeric: true });

export const changed = () => dispatchEvent(new Event("statechange"));

/** @param {string} id */
export const macOf = (id) => state.macs.find((mac) => mac.id === id);

/** @param {string} id */
export const nameOf = (id) => macOf(id)?.name ?? state.endpoint?.names[id] ?? state.former[id] ?? id.slice(0, 8);

/** @param {Readings | null} report @param {"running" | "waiting" | "tokens"} field */
export const total = (report, field) => report?.classes.reduce((sum, of) => sum + of[field], 0) ?? 0;

/** @param {Bucket} bucket */
export const bucketTokens = (bucket) => bucket.prompt_tokens + bucket.completion_tokens;

/** Null if no Mac measures its power. @param {Mac[]} macs */
export function totalWatts(macs) {
  const watts = macs.flatMap((mac) => mac.report?.watts ?? []);
  return watts.length > 0 ? watts.reduce((a, b) => a + b) : null;
}

/** @param {PageEvent} event */
export function receive({ endpoint, cluster }) {
  const before = new Map(state.macs.map((mac) => [mac.id, mac.report]));
  state.endpoint = endpoint;
  state.isConnected = true;
  state.problem = cluster?.error ? `Not live: ${cluster.error}.` : "";
  // The last known machines are closer to the truth than none.
  if (cluster?.error) return changed();
  state.former = cluster?.former ?? {};
  state.moves = cluster?.moves ?? [];
  state.flows = cluster?.flows ?? [];
  state.macs = (cluster?.nodes ?? []).sort((a, b) => byName.compare(a.role + a.name, b.role + b.name));
  for (const { id, report } of state.macs) {
    const last = before.get(id);
    if (!report) state.tokenRates.delete(id);
    else if (last && report.at_ms > last.at_ms) {
      // A restarted engine counts from zero.
      const tokens = Math.max(0, total(report, "tokens") - total(last, "tokens"));
      state.tokenRates.set(id, 1000 * tokens / (report.at_ms - last.at_ms));
    }
  }
  changed();
}

/**
 * The latest answer of an admin path, which is read again for as long as a view asks for it.
 * @template {keyof AdminData} Path
 * @param {Path} path
 */
export function poll(path, intervalMs = POLL_INTERVAL_MS) {
  const known = polled.get(path);
  if (!known || known.dueMs <= performance.now()) {
    polled.set(path, { ...known, dueMs: Infinity });
    /** @param {unknown} error */
    const failure = (error) => {
      const status = error instanceof Refusal ? error.status : 0;
      // An outage keeps the last answer, and with it what is typed into its forms.
      const isOutage = status === 0 || status >= 500;
      return { value: isOutage ? known?.value : undefined, error: messageOf(error), status };
    };
    admin("GET", path).then((value) => ({ value }), failure).then((outcome) => {
      polled.set(path, { ...outcome, dueMs: performance.now() + intervalMs });
      changed();
    });
  }
  return /** @type {{value?: AdminData[Path], error?: string, status?: number}} */ (known ?? {});
}

/**
 * Shows the outcome of an action.
 * @template T
 * @param {Promise<T>} action @param {string | ((reply: T) => string)} success
 */
export async function report(action, success) {
  state.notice = await action.then((reply) => typeof success === "string" ? success : success(reply), messageOf);
  for (const known of polled.values()) known.dueMs = 0;
  changed();
}
