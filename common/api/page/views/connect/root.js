// The cluster's root certificate, for tools on other machines.

import { messageOf, request } from "../../api.js";
import { h } from "../../dom.js";
import { sentence } from "../../format.js";
import { changed, SLOW_POLL_INTERVAL_MS } from "../../state.js";
import { copyable, hint } from "../../widgets.js";

export const ROOT_FILE = "pomona.crt";

/** @type {{certificate: string, fingerprint: string} | null} */
let root = null;
let problem = "";
let dueMs = 0;

/** The cluster certifies only addresses and local names; other names have the operator's certificate.
 * @param {string} url */
export function needsRoot(url) {
  const { protocol, hostname } = new URL(url);
  return protocol === "https:" && /^([\d.]+|\[.*\]|localhost|.*\.local)$/.test(hostname);
}

/** @param {string} lines The manual's commands that trust the file. */
export function rootCard(lines) {
  if (!root && dueMs <= performance.now()) load();
  const title = h("h3", {}, "Root certificate");
  const props = { class: "card", "aria-label": "Root certificate" };
  if (!root) return h("section", props, title, hint(problem ? sentence(problem) : "Loading…"));
  const href = `data:application/x-pem-file,${encodeURIComponent(root.certificate)}`;
  return h(
    "section",
    props,
    title,
    h("div", { class: "actions" }, h("a", { class: "button", href, download: ROOT_FILE }, `Download ${ROOT_FILE}`)),
    hint("The SHA-256 of its public key, to compare with `pomona tls root` on a Mac of the cluster:"),
    copyable(root.fingerprint, "the fingerprint"),
    hint("Trust it for one command at a time:"),
    copyable(lines, "the commands that trust it"),
  );
}

async function load() {
  dueMs = Infinity;
  try {
    root = await (await request("GET", "page/root")).json();
  } catch (error) {
    problem = messageOf(error);
  }
  dueMs = performance.now() + SLOW_POLL_INTERVAL_MS;
  changed();
}
