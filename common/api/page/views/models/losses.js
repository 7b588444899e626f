// Asks before a model's name changes its meaning, with the coordinator's list of what is lost.

import { admin, Refusal } from "../../api.js";

/**
 * Returns the losses that the viewer has accepted, or `null`. Without a loss or a question, nothing is asked.
 * @param {Record<string, unknown>} change @param {string} [question]
 * @returns {Promise<Loss[] | null>}
 */
export async function acceptLosses(change, question) {
  /** @type {Loss[]} */
  const losses = await admin("GET", `losses?change=${encodeURIComponent(JSON.stringify(change))}`).catch((error) => {
    // A coordinator of 0.10.0 has no such list.
    if (error instanceof Refusal && [403, 404].includes(error.status)) return [];
    throw error;
  });
  if (losses.length === 0 && !question) return losses;
  const lines = losses.map(({ text }) => text.replaceAll("`", '"'));
  return confirm([question ?? "Continue?", ...lines].join("\n\n")) ? losses : null;
}
