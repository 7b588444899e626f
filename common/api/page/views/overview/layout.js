// Where each Mac and each arrow of the map goes. Rows have a fixed height, so nothing is measured.

/** The map's row and gap in overview.css. */
const ROW_PX = 160;
const GAP_PX = 12;
/** Macs beyond this share one row of their column. */
const MAX_CARDS = 4;
const ARROW_SPACING_PX = 26;

/** The id of the coordinators' endpoint on the map. */
export const TEAM = "team";

/** @typedef {{side: "left" | "right", y: number}} Place */
/** @typedef {{cards: Mac[], rest: Mac[]}} Column */
/** @typedef {{from: string, to: string, class: string, isMove: boolean, requests: number}} Link */
/** @typedef {Link & {start: Place, end: Place}} Arrow */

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

/** The ids in each row. @param {Column} column */
export function rowsOf({ cards, rest }) {
  const rows = cards.map((mac) => [mac.id]);
  return rest.length > 0 ? [...rows, rest.map((mac) => mac.id)] : rows;
}

/**
 * One arrow for each pair of rows, class and kind. Those that share a row end at different heights.
 * @param {Link[]} links @param {string[][]} left @param {string[][]} right @returns {Arrow[]}
 */
export function arrows(links, left, right) {
  const places = new Map([...placesOf(left, "left"), ...placesOf(right, "right")]);
  /** @type {Map<string, Arrow>} */
  const merged = new Map();
  for (const link of links) {
    const start = places.get(link.from);
    const end = places.get(link.to);
    if (!start || !end || start === end) continue;
    const key = [start.side, start.y, end.side, end.y, link.class, link.isMove].join();
    merged.set(key, { ...link, start, end, requests: link.requests + (merged.get(key)?.requests ?? 0) });
  }
  const all = [...merged.values()].sort((a, b) => a.start.y + a.end.y - b.start.y - b.end.y);
  /** @param {Arrow} arrow @param {Place} place */
  const spread = (arrow, place) => {
    const sharing = all.filter(({ start, end }) => start === place || end === place);
    const spacing = Math.min(ARROW_SPACING_PX, ROW_PX / (sharing.length + 1));
    return { ...place, y: place.y + spacing * (sharing.indexOf(arrow) - (sharing.length - 1) / 2) };
  };
  return all.map((arrow) => ({ ...arrow, start: spread(arrow, arrow.start), end: spread(arrow, arrow.end) }));
}

/** @param {string[][]} rows @param {Place["side"]} side @returns {[string, Place][]} */
function placesOf(rows, side) {
  return rows.flatMap((ids, row) => {
    const place = { side, y: middleOf(row) };
    return ids.map((id) => /** @type {[string, Place]} */ ([id, place]));
  });
}
