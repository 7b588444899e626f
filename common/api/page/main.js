// Signs in, follows the endpoint's events, and draws the chosen view.

import { identity, outage } from "./access.js";
import { credentials, events, hasCredentials, messageOf, PREFIX, Refusal, request, setCredentials } from "./api.js";
import { h, patch } from "./dom.js";
import { changed, receive, report, state } from "./state.js";
import { activity } from "./views/activity.js";
import { chat } from "./views/chat.js";
import { keys } from "./views/keys.js";
import { hasSecrets } from "./views/keys/forms.js";
import { macs } from "./views/macs.js";
import { models } from "./views/models.js";
import { overview } from "./views/overview.js";
import { badge, button, field, form, hint, panel, primary, withCode } from "./widgets.js";

const VIEWS = Object.entries({ overview, macs, models, chat, activity, keys });
/** @type {Record<string, string>} */
const ROLE_LABELS = { "": "signed in", node: "node", rented: "rented node" };
const RECONNECT_DELAY_MS = 2000;
/** Events come every second, so a longer silence is a dead connection. */
const SILENCE_TIMEOUT_MS = 20_000;
const SESSION_HEADER = "x-pomona-session";

/** Passes an operator's session to other tabs of this page, so that it is never stored beyond them. */
const tabs = new BroadcastChannel(`session${PREFIX}`);

let connection = new AbortController();
let timer = 0;
let frame = 0;

addEventListener("statechange", () => frame ||= requestAnimationFrame(draw));
addEventListener("hashchange", () => {
  scrollTo(0, 0);
  navigate();
});
// Browsers allow six connections to a host, which hidden tabs would use up.
document.addEventListener("visibilitychange", follow);
/** @param {MessageEvent<{token?: string, isNew?: boolean, ended?: string}>} message An offer, an end, or a request. */
tabs.onmessage = ({ data }) => {
  const { authorization, [SESSION_HEADER]: own } = credentials();
  // Nobody was asked about this tab's secrets, so they wait unseen for the next operator, as after an expiry.
  if (data.ended) return own === data.ended && becomeGuest("");
  if (!data.token) return own && tabs.postMessage({ token: own });
  // A tab that was given an API key keeps it.
  if (!authorization && (!own || data.isNew)) signIn({ [SESSION_HEADER]: data.token });
};
// A link brings its own session, or says why it has none.
if (!hasCredentials() && !location.hash.includes("secret=")) tabs.postMessage({});
await navigate();
follow();

async function navigate() {
  state.notice = "";
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (secret) {
    history.replaceState(null, "", `${PREFIX}/`);
    await report(redeem(secret), "");
  }
  changed();
}

/** @param {string} secret */
async function redeem(secret) {
  const { token } = await (await request("POST", "page/session", secret)).json();
  signIn({ [SESSION_HEADER]: token });
  tabs.postMessage({ token, isNew: true });
}

/** @param {Record<string, string>} credentials */
function signIn(credentials) {
  state.notice = "";
  setCredentials(credentials);
  follow();
}

async function signOut() {
  if (hasSecrets() && !confirm("Sign out? A new key's secret is still shown under Keys, and will be lost.")) return;
  const token = credentials()[SESSION_HEADER];
  // The request takes the credentials at once, and the page does not wait for it.
  const ending = token && request("DELETE", "page/session");
  forgetViewer();
  if (!ending) return;
  tabs.postMessage({ ended: token });
  await ending.catch((error) => {
    state.notice = `This browser has forgotten the session, but could not end it: ${messageOf(error)}.`;
    changed();
  });
}

function forgetViewer() {
  dispatchEvent(new Event("signout"));
  becomeGuest("");
}

/** The endpoint may still admit a guest. @param {string} notice */
function becomeGuest(notice) {
  signIn({});
  state.notice = notice;
  forgetCluster();
}

function forgetCluster() {
  Object.assign(state, { endpoint: null, macs: [], problem: "" });
  changed();
}

async function follow() {
  connection.abort();
  clearTimeout(timer);
  if (document.hidden) return;
  const { signal } = connection = new AbortController();
  reconnectIn(SILENCE_TIMEOUT_MS);
  try {
    for await (const event of events(await request("GET", "page/events", undefined, signal))) {
      receive(event);
      reconnectIn(SILENCE_TIMEOUT_MS);
    }
  } catch (error) {
    if (signal.aborted) return;
    clearTimeout(timer);
    if (error instanceof Refusal && error.status === 401) {
      // A refused guest gets the form to sign in, below the reason for which the credentials were refused.
      return hasCredentials() ? becomeGuest(error.message) : forgetCluster();
    }
    state.isConnected = false;
    state.problem = `Not live: ${messageOf(error)}. Trying again.`;
  }
  changed();
  reconnectIn(RECONNECT_DELAY_MS);
}

/** @param {number} delayMs */
function reconnectIn(delayMs) {
  clearTimeout(timer);
  timer = setTimeout(() => {
    state.isConnected = false;
    state.problem ||= "Not live. Trying again.";
    changed();
    follow();
  }, delayMs);
}

function draw() {
  frame = 0;
  const { endpoint, notice } = state;
  const role = identity()?.role ?? "";
  const problem = outage();
  const [chosen, subpath] = route();
  const [current, view] = VIEWS.find(([name]) => name === chosen) ?? VIEWS[0];
  const offered = VIEWS.filter(([, { openTo }]) => !endpoint?.key || isOpen(openTo, endpoint));
  const links = offered.map(([name, { label }]) =>
    h("a", { href: `#${name}`, "aria-current": name === current && "page" }, label)
  );
  document.title = `${view.label} · Pomona`;
  const page = document.documentElement;
  const wasAtEnd = view.followsEnd && page.scrollHeight - page.scrollTop - page.clientHeight < 2;
  patch(document.body, [
    h(
      "header",
      {},
      h("strong", {}, h("img", { src: "page/files/icon.svg", alt: "" }), "Pomona"),
      h("nav", {}, links),
      h(
        "div",
        { class: "viewer" },
        badge(endpoint?.is_operator ? ROLE_LABELS[role] ?? "operator" : endpoint?.key?.name ?? "guest", ""),
        hasCredentials() && button("Sign out", signOut),
      ),
    ),
    h(
      "main",
      { key: `${current}/${subpath}`, class: `view-${current}`, "data-stale": Boolean(problem) },
      h("h1", {}, view.title?.(subpath) ?? view.label),
      h("p", { role: "alert" }, withCode(problem)),
      h("p", { role: "status" }, withCode(notice)),
      endpoint && isOpen(view.openTo, endpoint) ? view.render(endpoint, subpath) : closedView(view),
    ),
  ]);
  if (wasAtEnd) page.scrollTop = page.scrollHeight;
}

/** The view's name in the address, and what follows it. */
function route() {
  const [name, ...rest] = location.hash.slice(1).split("/");
  try {
    return [name, decodeURIComponent(rest.join("/"))];
  } catch {
    return [name, rest.join("/")];
  }
}

/** @param {View["openTo"]} openTo @param {Endpoint} endpoint */
function isOpen(openTo, { is_operator, key }) {
  return openTo === "all" || is_operator || (openTo === "key" && key !== null);
}

/** Asks only a viewer without credentials to sign in. @param {View} view */
function closedView(view) {
  if (!state.endpoint && hasCredentials()) return hint("Loading…");
  if (!state.endpoint?.key) return signInForm(view);
  return panel(
    "Not open to API keys",
    hint("On a Mac of the cluster, ", h("code", {}, "pomona page"), " opens this view."),
  );
}

/** @param {View} view */
function signInForm(view) {
  const key = field("API key", {
    name: "key",
    type: "password",
    required: true,
    pattern: "\\s*sk-pomona-[!-~]+\\s*",
    title: "sk-pomona-…",
  });
  const ways = panel(
    "Sign in",
    hint("To sign in, run ", h("code", {}, "pomona page"), " on a coordinator's machine or an operator's Mac."),
    view.openTo !== "operator" &&
      form(({ key }) => signIn({ authorization: `Bearer ${key}` }), key, primary("Sign in", null)),
  );
  return h("div", { key: "sign-in" }, ways);
}
