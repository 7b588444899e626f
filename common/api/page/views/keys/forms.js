// Creates, rotates and revokes keys, and shows a new secret once.

import { admin, messageOf } from "../../api.js";
import { copyButton } from "../../copy.js";
import { h } from "../../dom.js";
import { changed, poll, report, state } from "../../state.js";
import { clusterStatus } from "../../status.js";
import { button, choice, copyable, danger, field, form, hint, panel, primary } from "../../widgets.js";

const ANY = "any";
const DEFAULT_GRACE_HOURS = 24;
const MAX_GRACE_HOURS = 720;

/** @typedef {{block?: string, notes: string[]}} Invitation */
/** @typedef {{id: string, name: string, key: string, invitation?: Invitation}} Issued */

/** New secrets, newest first. They are kept only in memory, until they are dismissed. @type {Issued[]} */
let issued = [];
/** The key whose rotation is being prepared. @type {Key | null} */
let rotating = null;

addEventListener("hashchange", () => rotating = null);
addEventListener("signout", () => issued = []);
addEventListener("beforeunload", (event) => {
  if (hasSecrets()) event.preventDefault();
});

export const hasSecrets = () => issued.length > 0;

/** Closes a secret, or else the rotation. @param {Issued} [key] */
function dismiss(key) {
  if (key) issued = issued.filter((other) => other !== key);
  else rotating = null;
  // The button that has the focus is about to go.
  /** @type {HTMLElement | null} */ (document.querySelector(".table"))?.focus();
  changed();
}

export const secrets = () => h("div", {}, issued.map(secret));

/** @param {Issued} key @param {number} nth */
const secret = (key, nth) =>
  h(
    "section",
    {
      class: "card secret",
      key: key.key,
      "aria-label": `New secret of ${key.name}`,
      tabindex: -1,
      autofocus: nth === 0,
    },
    h("h2", {}, `The secret of ${key.name}`),
    hint("Copy it now. Only this tab has it, until you press Done or reload: the cluster keeps a hash of it."),
    copyable(key.key, `the secret of ${key.name}`),
    h("div", {}, key.invitation && invitation(key.invitation, key.name)),
    h("div", { class: "actions" }, button("Done", () => dismiss(key))),
  );

/** @param {Invitation} invitation @param {string} name */
const invitation = ({ block, notes }, name) => [
  h("h3", {}, "Invitation"),
  block && [
    hint("Send this block to a colleague, who pastes it into a terminal. It holds the key."),
    h("div", { class: "actions" }, copyButton(block, `the invitation of ${name}`, block)),
    h("details", {}, h("summary", {}, "Show the block"), h("div", { class: "code" }, h("pre", {}, block))),
  ],
  notes.map((note) => hint(note)),
];

/** Shows a secret at once, and its invitation when that arrives. @param {Issued} key */
async function issue(key) {
  // The operator has signed out meanwhile.
  if (!state.endpoint?.is_operator) return;
  issued.unshift(key);
  try {
    const { block, notes } = await admin("GET", `keys/${key.id}/invitation`);
    key.invitation = { block: block.replace("YOUR_KEY", key.key), notes };
  } catch (error) {
    key.invitation = { notes: [`This key comes without an invitation: ${messageOf(error)}`] };
  }
  changed();
}

/** @param {string[]} models */
export const creation = (models) =>
  panel(
    "Create a key",
    form(
      (values, form) => report(create(values).then(() => form.reset()), ""),
      field("Name", { name: "name", required: true }),
      choice("Class", { name: "class" }, [ANY, "interactive", "background", "batch"]),
      choice("Model", { name: "model" }, [ANY, ...models]),
      field("Requests a minute", { name: "requests_per_minute", type: "number", min: 1 }),
      field("Tokens a day", { name: "tokens_per_day", type: "number", min: 1 }),
      field("Expires in days", { name: "days", type: "number", min: 1, max: 36_500 }),
      primary("Create key", null),
    ),
    hint("An empty field means no limit. For pools and limits by model, use `pomona key change`."),
  );

/** @param {Record<string, string>} values */
async function create({ name, class: fixedClass, model, days, ...limits }) {
  const given = Object.entries(limits).filter(([, limit]) => limit).map(([name, limit]) => [name, Number(limit)]);
  const terms = { class: fixedClass, models: model === ANY ? [] : [model], limits: Object.fromEntries(given) };
  issue(await admin("POST", "keys", { name, terms, ends_in_s: days ? 86_400 * Number(days) : null }));
}

/** @param {Key} key */
export function keyActions(key) {
  const prepare = () => {
    rotating = key;
    changed();
  };
  const buttons = [button("Rotate", prepare, key.name), danger("Revoke", () => revoke(key), key.name)];
  return h("div", { class: "actions", key: key.id }, buttons);
}

export function rotation() {
  const key = rotating;
  if (!key) return null;
  const grace = { name: "hours", type: "number", min: 0, max: MAX_GRACE_HOURS, value: DEFAULT_GRACE_HOURS };
  return h(
    "section",
    { class: "card", key: key.id, "aria-label": "Rotation", tabindex: -1, autofocus: true },
    h("h2", {}, `Rotate ${key.name}`),
    hint("The key gets a new secret. The current one works until the grace period ends; with 0 it stops at once."),
    form(
      ({ hours }) => report(rotate(key, Number(hours)), (reply) => unconfirmedNote(reply, "the old secret").trim()),
      field("Grace period (hours)", { ...grace, required: true }),
      primary("Issue new secret", null),
      button("Cancel", () => dismiss()),
    ),
  );
}

/** @param {Key} key @param {number} hours */
async function rotate({ id }, hours) {
  const reply = await admin("POST", `keys/${id}/rotation`, { grace_s: 3600 * hours });
  if (hours === 0) issued = issued.filter((key) => key.id !== id);
  issue(reply);
  rotating = null;
  return reply;
}

/** @param {Key} key */
function revoke({ id, name }) {
  // The latest listing serves, so that a revocation never waits for one.
  const jobs = poll("batches").value?.filter((job) => job.has_key && job.owner === name);
  const losses = jobs?.map((job) => `\nBatch job ${job.id} (${job.status}) is deleted with its results.`).join("") ??
    "\nIts batch jobs, if any, are deleted with their results.";
  if (!confirm(`Revoke ${name}? Clients that use it are refused from now on.${losses}`)) return;
  const forget = () => {
    issued = issued.filter((key) => key.id !== id);
    if (rotating?.id === id) rotating = null;
  };
  const ahead = clusterStatus()?.nodes_ahead?.map((node) => node.name).join(", ");
  const warning = ahead ? ` It still works on ${ahead}: see "Needs attention" in the overview.` : "";
  const revoked = admin("DELETE", `keys/${id}`).then((reply) => {
    forget();
    return reply;
  });
  return report(revoked, (reply) => `Revoked the key ${name}.${warning}${unconfirmedNote(reply, "it")}`);
}

/** @param {Withdrawal} reply @param {string} what */
function unconfirmedNote({ unconfirmed }, what) {
  if (!unconfirmed) return "";
  const names = [...unconfirmed.machines, ...unconfirmed.absent_laptops].join(", ");
  return ` These machines have not confirmed the change, and may still admit ${what}: ${names}.`;
}
