// Jobs, requests and events: the latest of each, or one section in full.

import { identity, may } from "../access.js";
import { h } from "../dom.js";
import { changed } from "../state.js";
import { eventTable } from "./activity/events.js";
import { jobTable } from "./activity/jobs.js";
import { requestTable } from "./activity/requests.js";

const ROWS_IN_FULL = 100;
/** Below this width a table's row takes several lines, as in widgets.css. */
const narrow = matchMedia("(width < 600px)");

narrow.addEventListener("change", changed);

/**
 * @typedef {object} Section
 * @property {string} path
 * @property {string} title
 * @property {number} rows How many it shows beside the other sections.
 * @property {number} narrowRows The same on a phone, where more would push the events several screens down.
 * @property {(endpoint: Endpoint) => boolean} isOpen
 * @property {(rows: number, endpoint: Endpoint) => Child} render
 */

/** @type {Section[]} */
const SECTIONS = [
  { path: "jobs", title: "Jobs", rows: 3, narrowRows: 1, isOpen: () => may("GET", "batches"), render: jobTable },
  { path: "requests", title: "Requests", rows: 10, narrowRows: 3, isOpen: () => true, render: requestTable },
  {
    path: "events",
    title: "Events",
    rows: 10,
    narrowRows: 10,
    isOpen: (at) => at.is_operator && identity()?.role !== "rented",
    render: (rows) => eventTable(rows),
  },
];

/** @type {View} */
export const activity = {
  label: "Activity",
  openTo: "key",
  render(endpoint, subpath) {
    const open = SECTIONS.filter((section) => section.isOpen(endpoint));
    const only = open.length === 1 ? open[0] : open.find(({ path }) => path === subpath);
    /** @param {Section} section */
    const show = ({ path, title, rows, narrowRows, render }) =>
      h(
        "div",
        { key: path, class: path },
        h("h2", {}, title),
        render(only ? ROWS_IN_FULL : narrow.matches ? narrowRows : rows, endpoint),
      );
    const tabs = [tab("#activity", "All", !only), open.map((of) => tab(`#activity/${of.path}`, of.title, of === only))];
    return [
      open.length > 1 && h("nav", { class: "sections", "aria-label": "Sections" }, tabs),
      (only ? [only] : open).map(show),
    ];
  },
};

/** @param {string} href @param {string} title @param {boolean} isCurrent */
const tab = (href, title, isCurrent) => h("a", { href, "aria-current": isCurrent && "page" }, title);
