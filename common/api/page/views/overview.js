import { identity, may } from "../access.js";
import { h } from "../dom.js";
import { state } from "../state.js";
import { copyable, hint, panel } from "../widgets.js";
import { connect } from "./connect.js";
import { attention } from "./overview/attention.js";
import { jobs } from "./overview/jobs.js";
import { map } from "./overview/map.js";
import { today } from "./overview/today.js";

/** @type {View} */
export const overview = {
  label: "Overview",
  openTo: "all",
  render(endpoint) {
    const seesCluster = endpoint.is_operator && identity()?.role !== "rented";
    const hasMacs = seesCluster && state.macs.length > 0;
    return [
      seesCluster && !state.problem && nextStep(endpoint),
      hasMacs && attention(),
      hasMacs && map(endpoint.now_s),
      hasMacs && jobs(endpoint.now_s),
      hasMacs && today(endpoint.now_s),
      connect(endpoint),
      !endpoint.is_operator &&
      hint("To see the Macs, run ", h("code", {}, "pomona page"), " on a Mac of the cluster."),
    ];
  },
};

/** What an empty cluster needs before it can answer. @param {Endpoint} endpoint */
function nextStep({ models, encoders }) {
  /** @param {string} href @param {string} text */
  const go = (href, text) => h("div", { class: "actions" }, h("a", { class: "button primary", href }, text));
  if (state.macs.length === 0) {
    return panel(
      "Next step: add a Mac",
      h("p", {}, "No Mac has joined, so nothing can answer yet. To use this machine, stop its coordinator and run:"),
      copyable("pomona up", "the command"),
      may("POST", "tokens") && go("#macs/add", "Add another Mac"),
    );
  }
  return models.length + encoders.length === 0 && panel(
    "Next step: choose a model",
    h("p", {}, "The cluster has no model yet. The list shows which ones fit your Macs."),
    go("#models", "Choose a model"),
  );
}
