// Where each Mac and each arrow of the map goes. Rows have a fixed height, so nothing is measured.

/** The map's row and gap in overview.css. */
const ROW_PX = 160;
const GAP_PX = 12;
/** Macs beyond this share one row of their column. */
const MAX_CARDS = 4;
/** So many labels fit beside one row, so none covers another even if all arrows meet there. */
const MAX_ROUTES = 7;
const ARROW_SPACING_PX = 26;

/** The id of the coordinators' endpoint on the map. */
export const TEAM = "team";

/** @typedef {{side: "left" | "right", y: number}} Place */
/** @typedef {{cards: Mac[], rest: Mac[]}} Column */
/** @typedef {{id: string, name: string, members: string[]}} Row */
/** @typedef {{from: string, to: string, class: string, isMove: boolean, requests: number}} Link */
/** @typedef {{from: Row, to: Row, classes: Map<string, number>, isMove: boolean, requests: number}} Route */
/** @typedef {Route & {start: Place, end: Place}} Arrow */

/** @param {number} row */
const middleOf = (row) => row * (ROW_PX + GAP_PX) + ROW_PX / 2;

/** @param {number} rows */
export const heightOf = (rows) => rows * (ROW_PX + GAP_PX) - GAP_PX;

/**
 * Gives the cards to the Macs of the highest rank, in their usual order.
 * @param {Mac[]} macs @param {(mac: Mac) => number} rank @returns {Column}
 */
export function column(macs, rank) {
  if (macs.length <= MAX_CARDS) return { cards: macs, rest: [] };
  const ranked = macs.map((mac) => ({ mac, rank: rank(mac) })).sort((a, b) => b.rank - a.rank);
  const chosen = new Set(ranked.slice(0, MAX_CARDS - 1).map(({ mac }) => mac));
  return { cards: macs.filter((mac) => chosen.has(mac)), rest: macs.filter((mac) => !chosen.has(mac)) };
}

/** @param {string} id @param {string} name @returns {Row} */
export const rowOf = (id, name) => ({ id, name, members: [id] });

/** @param {Column} column @param {string} restName @returns {Row[]} */
export function rowsOf({ cards, rest }, restName) {
  const rows = cards.map(({ id, name }) => rowOf(id, name));
  return rest.length > 0 ? [...rows, { id: restName, name: restName, members: rest.map((mac) => mac.id) }] : rows;
}

/**
 * Sums the links of each pair of rows and kind, and keeps the moves and the busiest flows, in the order of the rows.
 * @param {Link[]} links @param {Row[]} rows
 * @returns {{routes: Route[], omitted: number}} The second counts the requests on no route.
 */
export function mainRoutes(links, rows) {
  const rowsByMember = new Map(rows.flatMap((row) => row.members.map((id) => [id, row])));
  /** @type {Map<string, Route>} */
  const merged = new Map();
  for (const { class: name, isMove, requests, ...ends } of links) {
    const [from, to] = [rowsByMember.get(ends.from), rowsByMember.get(ends.to)];
    if (!from || !to || from === to) continue;
    const key = [from.id, to.id, isMove].join();
    const route = merged.get(key) ?? { from, to, isMove, classes: new Map(), requests: 0 };
    route.classes.set(name, (route.classes.get(name) ?? 0) + requests);
    merged.set(key, { ...route, requests: route.requests + requests });
  }
  /** @param {Route} a @param {Route} b */
  const byRows = (a, b) =>
    rows.indexOf(a.from) - rows.indexOf(b.from) || rows.indexOf(a.to) - rows.indexOf(b.to) || +b.isMove - +a.isMove;
  const ranked = [...merged.values()].sort((a, b) => +b.isMove - +a.isMove || b.requests - a.requests || byRows(a, b));
  const routes = ranked.slice(0, MAX_ROUTES).sort(byRows);
  return { routes, omitted: requestsOf(links) - requestsOf(routes) };
}

/** @param {{requests: number}[]} all */
const requestsOf = (all) => all.reduce((sum, { requests }) => sum + requests, 0);

/**
 * Arrows that share a row meet it at different heights, in the order of their other ends, so that they do not cross.
 * @param {Route[]} routes @param {Row[]} left @param {Row[]} right @returns {Arrow[]}
 */
export function arrows(routes, left, right) {
  /** @param {Row} row */
  const heightAt = (row) => middleOf(Math.max(left.indexOf(row), right.indexOf(row)));
  /** @param {Route} route @param {Row} row @returns {Place} */
  const placeAt = (route, row) => {
    const sharing = routes.filter(({ from, to }) => from === row || to === row)
      .sort((a, b) => heightAt(a.from) + heightAt(a.to) - heightAt(b.from) - heightAt(b.to));
    const spacing = Math.min(ARROW_SPACING_PX, ROW_PX / sharing.length);
    const offset = spacing * (sharing.indexOf(route) - (sharing.length - 1) / 2);
    return { side: left.includes(row) ? "left" : "right", y: heightAt(row) + offset };
  };
  return routes.map((route) => ({ ...route, start: placeAt(route, route.from), end: placeAt(route, route.to) }));
}
