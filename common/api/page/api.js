// Requests to the endpoint that served the page. Credentials last as long as the tab that holds them.

/** The path below which a proxy serves the endpoint, without a final slash; empty without a proxy. */
export const PREFIX = location.pathname.replace(/\/+$/, "");
/** Endpoints below different prefixes share an origin, but no credentials. */
const CREDENTIALS_ITEM = `credentials${PREFIX}`;

export class Refusal extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** @returns {Record<string, string>} */
export const credentials = () => JSON.parse(sessionStorage.getItem(CREDENTIALS_ITEM) ?? "{}");

export const hasCredentials = () => Object.keys(credentials()).length > 0;

/** @param {Record<string, string>} headers */
export function setCredentials(headers) {
  sessionStorage.setItem(CREDENTIALS_ITEM, JSON.stringify(headers));
}

/**
 * @param {string} method @param {string} path Relative to the page.
 * @param {unknown} [body] @param {AbortSignal} [signal] @param {Record<string, string>} [moreHeaders]
 */
export async function request(method, path, body, signal, moreHeaders) {
  const headers = { ...credentials(), ...moreHeaders };
  const response = await fetch(path, { method, headers, body: JSON.stringify(body), signal });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  throw new Refusal(response.status, error?.message ?? error ?? `HTTP ${response.status}`);
}

/** @param {string} method @param {string} path @param {unknown} [body] */
export async function admin(method, path, body) {
  return (await request(method, `page/admin/${path}`, body)).json();
}

/**
 * Reads server-sent events; `EventSource` cannot send headers. The comment on a prefill comes as `{prefill}`.
 * @param {Response} response
 */
export async function* events(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  while (reader) {
    const { done, value } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) {
      if (line.startsWith("data: {")) yield JSON.parse(line.slice(6));
      else if (line.startsWith(": prefill {")) yield { prefill: JSON.parse(line.slice(10)) };
    }
  }
}

/** @param {unknown} error */
export function messageOf(error) {
  // `fetch` reports every failure of the network with this type, in each browser's own words.
  if (error instanceof TypeError) return "Pomona does not answer";
  return error instanceof Error ? error.message : String(error);
}
