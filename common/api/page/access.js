// What the viewer may do. The coordinator enforces it; the page only leaves out what would be refused.

import { poll, SLOW_POLL_INTERVAL_MS, state } from "./state.js";

/** @type {Identity | null} */
let lastKnown = null;

/** The permissions of the machine that serves the page; `null` without a session, and until they are known. */
export function identity() {
  if (!state.endpoint?.is_operator) return null;
  const { value } = poll("whoami", SLOW_POLL_INTERVAL_MS);
  // A coordinator that is briefly unreachable changes no permission.
  lastKnown = value ?? lastKnown;
  return lastKnown;
}

/** Why the page is not live, if it is not. A rented Mac is always refused the overview, which is no outage. */
export const outage = () => identity()?.role === "rented" && state.isConnected ? "" : state.problem;

/**
 * Whether the viewer may call a route: for the given Mac, or else for any.
 * @param {string} method @param {string} path As the admin API declares it. @param {Mac} [mac]
 */
export function may(method, path, mac) {
  const viewer = identity();
  const route = `${method} /admin/v1/${path}`;
  if (!viewer) return false;
  return viewer.allowed.includes(route) || (mac?.id === viewer.node && viewer.own_node_only.includes(route));
}
