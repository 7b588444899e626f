// Numbers as people read them. What was not measured is a dash, never zero.

const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const PRECISE = new Intl.NumberFormat("en", { maximumSignificantDigits: 2 });
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const TIME = new Intl.DateTimeFormat(undefined, { timeStyle: "medium" });
const DATE = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short" });

/** @param {number | null | undefined} value */
export const number = (value, unit = "") => value == null ? "–" : `${digits(value)}${unit && "\u00a0"}${unit}`;

/** @param {number} value */
const digits = (value) => value > 0 && value < 0.01 ? "<0.01" : (value < 10 ? PRECISE : WHOLE).format(value);

/** @param {number} value */
export const compact = (value) => COMPACT.format(value);

/** @param {number | null | undefined} ms */
export function latency(ms) {
  if (ms == null) return number(ms);
  if (ms > 0 && ms < 1) return `<${number(1, "ms")}`;
  return ms >= 1000 ? number(ms / 1000, "s") : number(ms, "ms");
}

/** @param {number} amount @param {string} noun One whose plural ends in s. */
export const count = (amount, noun) => `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;

/** The local midnight that began the day of `atS`, or one of the days before. @param {number} atS */
export function midnight(atS, daysBefore = 0) {
  const at = new Date(1000 * atS);
  return new Date(at.getFullYear(), at.getMonth(), at.getDate() - daysBefore).getTime() / 1000;
}

/** @param {number | null} bytes */
export function size(bytes) {
  if (bytes === null) return number(bytes);
  return bytes < 2 ** 30 ? number(Math.ceil(bytes / 2 ** 20), "MiB") : number(bytes / 2 ** 30, "GiB");
}

/** @param {number | null} joules */
export const energy = (joules) => number(joules === null ? null : joules / 3600, "Wh");

/** @param {number} atS */
export function time(atS) {
  const at = new Date(1000 * atS);
  return (at.toDateString() === new Date().toDateString() ? TIME : DATE).format(at);
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 60) return `${Math.max(0, Math.floor(seconds))} s`;
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 48) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  return hours === 0 ? `${minutes} min` : `${hours} h ${minutes % 60} min`;
}

/** Models' names without their publishers, except where only those tell two apart. @param {string[]} names */
export function shortNames(names) {
  const short = names.map((name) => name.slice(name.lastIndexOf("/") + 1));
  return short.map((name, nth) => short.indexOf(name) === short.lastIndexOf(name) ? name : names[nth]);
}

/** @param {string} identifier */
export const words = (identifier) => identifier.replaceAll("_", " ").toLowerCase();

/**
 * A message of the API as a sentence. Only common words are capitalized, because it may begin with a name.
 * @param {string} message
 */
export const sentence = (message) =>
  message.replace(/^(it|its|no|the|this) /, (word) => word[0].toUpperCase() + word.slice(1)) + ".";
