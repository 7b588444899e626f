import { h } from "../dom.js";
import { empty, hint } from "../widgets.js";
import { composer } from "./chat/composer.js";
import { conversationOf } from "./chat/conversation.js";
import { attach } from "./chat/images.js";
import { messages } from "./chat/turn.js";

/** @type {View} */
export const chat = {
  label: "Chat",
  openTo: "all",
  followsEnd: true,
  render(endpoint) {
    const conversation = conversationOf(endpoint);
    const { scope, isLoaded, turns } = conversation;
    if (!isLoaded) return null;
    const isAnswering = turns.at(-1)?.answer.state === "running";
    /** @param {Event} event */
    const ondrop = (event) => {
      if (takesFiles(event)) attach(conversation, /** @type {DragEvent} */ (event).dataTransfer?.files);
    };
    return h(
      "div",
      { class: "chat", key: scope, ondragover: takesFiles, ondrop },
      h(
        "div",
        { role: "log", "aria-label": "Conversation", "aria-busy": String(isAnswering) },
        turns.map((turn) => messages(conversation, turn, endpoint.models)),
      ),
      turns.length === 0 && welcome(endpoint),
      composer(conversation, endpoint),
    );
  },
};

/** Keeps the browser from opening dragged files in place of the page. @param {Event} event */
function takesFiles(event) {
  const hasFiles = /** @type {DragEvent} */ (event).dataTransfer?.types.includes("Files");
  if (hasFiles) event.preventDefault();
  // A handler that returns false would also cancel a drop of text.
  return hasFiles || undefined;
}

/** @param {Endpoint} endpoint */
const welcome = ({ models }) =>
  models.length === 0 ? empty("Nothing to chat with") : empty(
    "Ask your Macs anything",
    hint("Write a message, or drop in a screenshot. The chat is saved in this browser."),
  );
