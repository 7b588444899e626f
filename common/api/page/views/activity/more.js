// The note below a table that shows only its newest rows.

import { h } from "../../dom.js";
import { number } from "../../format.js";
import { hint } from "../../widgets.js";

/** @param {number} shown @param {number} all @param {string} section Its path, which also names its rows. */
export function more(shown, all, section) {
  const href = `#activity/${section}`;
  const link = location.hash !== href && h("a", { href }, `More ${section}`);
  return all > shown && hint(`${number(shown)} of ${number(all)} are shown. `, link);
}
