// A button that copies a text, and says so itself.

import { h } from "./dom.js";
import { changed } from "./state.js";

const FEEDBACK_MS = 2000;

/** The button that was pressed last. */
let feedback = { id: "", text: "" };
let timer = 0;

/** @param {string} text @param {string} subject @param {string} id Tells the page's buttons apart. */
export function copyButton(text, subject, id) {
  const label = feedback.id === id ? feedback.text : "Copy";
  const onclick = async () => {
    feedback = { id, text: await copy(text) ? "Copied" : "Could not copy" };
    changed();
    clearTimeout(timer);
    timer = setTimeout(() => {
      feedback = { id: "", text: "" };
      changed();
    }, FEEDBACK_MS);
  };
  return h("button", { type: "button", class: "quiet", onclick, "aria-label": `${label} ${subject}` }, label);
}

/** Browsers have no clipboard API on plain HTTP to another machine. @param {string} text */
const copy = (text) =>
  navigator.clipboard?.writeText(text).then(() => true, () => copyBySelection(text)) ?? copyBySelection(text);

/** @param {string} text */
function copyBySelection(text) {
  const focused = document.activeElement;
  const field = Object.assign(document.createElement("textarea"), { value: text, readOnly: true });
  field.className = "clipboard";
  document.body.append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  if (focused instanceof HTMLElement) focused.focus({ preventScroll: true });
  return isCopied;
}
