import { poll } from "../state.js";
import { warnings } from "../status.js";
import { empty, hint, panel } from "../widgets.js";
import { card } from "./models/card.js";
import { chooser } from "./models/chooser.js";

/** @type {View} */
export const models = {
  label: "Models",
  openTo: "operator",
  render({ pull }) {
    const { value, error } = poll("plan");
    const known = value?.models ?? [];
    return [
      warnings(),
      panel(
        "Your models",
        hint(error),
        value && known.length === 0 && empty("No model yet", "Pull one from the list below."),
        known.map(card),
      ),
      chooser(pull, known.map(({ name }) => name)),
    ];
  },
};
