//! Prints the results of a search for a terminal.

use super::results::{GroupFit, Model, Results};
use crate::terminal::{format, tables};

/// Groups of machines under one model. `--json` has all of them.
const MAX_GROUP_ROWS: usize = 4;

pub(super) fn print(results: &Results, is_built_in_only: bool) {
    if let Some(why) = &results.hub_error {
        tables::inform(&format!("The hub cannot be searched ({why}), so only built-in models are shown."));
    }
    if results.models.is_empty() {
        return tables::say("No model matches. `pomona model search` without words lists the built-in ones.");
    }
    let rows = results.models.iter().flat_map(|model| rows(model, results));
    tables::table(&["MODEL", "FOR", "SIZE", "FITS", "CONTEXT", "TOKENS/S"], rows.collect());
    tables::say("");
    for model in results.models.iter().filter(|model| !model.is_built_in) {
        if let Some(note) = &model.note {
            tables::say(&format!("{}: {note}", model.name));
        }
    }
    let fits = results.models.iter().filter_map(|model| model.fits.as_ref());
    if fits.flatten().any(|fit| fit.tokens_per_s.is_some() && !fit.is_measured) {
        tables::say("A speed with ~ is an estimate from the chip's memory bandwidth.");
    }
    tables::say(if results.is_cluster {
        "`pomona pull MODEL` stores a model here; add `--node NAME` for another machine."
    } else {
        "No node is connected, so models are judged on this machine. `pomona pull MODEL` stores one."
    });
    if is_built_in_only {
        tables::say("`pomona model search WORDS` also searches the hub.");
    }
}

fn rows(model: &Model, results: &Results) -> Vec<Vec<String>> {
    let alone = |text: &str| [text.to_owned(), String::new(), String::new()];
    let mut cells = match (&model.fits, model.runs) {
        (_, Some(false)) => vec![alone("cannot run")],
        (None, _) => vec![alone("unknown")],
        (Some(fits), _) if fits.is_empty() => vec![alone("too large")],
        (Some(fits), _) => fits.iter().map(|fit| fit_cells(fit, results)).collect(),
    };
    if cells.len() > MAX_GROUP_ROWS {
        let more = cells.split_off(MAX_GROUP_ROWS - 1).len();
        cells.push(alone(&format!("{more} more kinds")));
    }
    let purposes = model.purposes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let mut facts = [
        format!("{}{}", model.name, if model.in_cluster { " (pulled)" } else { "" }),
        format::or_dash(Some(purposes).filter(|purposes| !purposes.is_empty())),
        format::or_dash(model.bytes.map(|bytes| format::gib(bytes as f64))),
    ];
    // Only a model's first row has its facts.
    let row = |cells: [String; 3]| [std::mem::take(&mut facts), cells].concat();
    cells.into_iter().map(row).collect()
}

fn fit_cells(fit: &GroupFit, results: &Results) -> [String; 3] {
    let machines = &results.machines[fit.machines];
    let place = match machines.names.as_slice() {
        [name] => format!("{name} ({})", machines.label),
        names => format!("{} × {}", names.len(), machines.label),
    };
    let context = fit.context.map(|tokens| match tokens {
        ..10_000 => tokens.to_string(),
        _ => format!("{}k", tokens / 1000),
    });
    let mark = if fit.is_measured { "" } else { "~" };
    let speed = fit.tokens_per_s.map(|speed| format!("{mark}{speed:.0}"));
    [place, format::or_dash(context), format::or_dash(speed)]
}
