// Asks before a model's name changes its meaning, with the coordinator's list of what is lost.

import { admin } from "../../api.js";

/** @param {Record<string, unknown>} change @returns {Promise<Loss[]>} */
export const listLosses = (change) => admin("GET", `losses?change=${encodeURIComponent(JSON.stringify(change))}`);

/** A loss as a line of a browser's dialogue. @param {Loss} loss */
export const lossLine = ({ text }) => text.replaceAll("`", '"');

/**
 * Returns the losses that the viewer has accepted, or `null`. Without a loss or a question, nothing is asked.
 * @param {Record<string, unknown>} change @param {string} [question]
 * @returns {Promise<Loss[] | null>}
 */
export async function acceptLosses(change, question) {
  const losses = await listLosses(change);
  if (losses.length === 0 && !question) return losses;
  return confirm([question ?? "Continue?", ...losses.map(lossLine)].join("\n\n")) ? losses : null;
}
