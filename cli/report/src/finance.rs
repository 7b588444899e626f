//! The monthly report: what was used, and what it cost.

use pomona_ledger::{Machine, Summary, Totals, UNKNOWN};

use crate::costs::{
    Bill, billed_hours, cloud_cost, cost_elsewhere, energy_cost, hours, kwh, rent, rent_note, rented,
};
use crate::document::{Bar, Cell, Chart, Document, INCOMPLETE, Row, Table, count, grouped, number, text};
use crate::options::{self, Assumptions};
use crate::prices::{ITEMS, PriceList};

const MAX_BARS: usize = 10;
const NOTES: [&str; 6] = [
    "An empty cell was not measured, or has no price. Months are in UTC.",
    "A token is about three quarters of a word. TTFT is the wait for an answer's first token: p50 is the median, and 95 % of the waits were within p95. Tok/s p50 is the median speed of an answer after that. These are of interactive requests, for which a person waits, except in the rows of other classes.",
    "Total tok/s is the answers' tokens divided by the time that engines worked, for all classes.",
    "Energy is that of machines with a power sensor while they answered, without idle time. Metered is the share of tokens that it covers. Rent includes the energy of rented machines.",
    "A missed minute is one in which a request arrived that missed a budget, failed, or found no machine although it had a TTFT budget. Acceptance runs count too.",
    "Clouds cost what the coordinator's configuration says today, in the same currency. Elsewhere is the same tokens at the prices of the list.",
];
const STORED_SUMS: &str =
    "Clouds cost what they did when the sums were stored. Earlier backups have the single requests.";
const UNKNOWN_SENDER: &str =
    "The sender (unknown) has the requests that a coordinator before 0.5.0 collected.";

pub fn report(summary: &Summary, prices: &PriceList, assumptions: &Assumptions) -> Document {
    let machines: Vec<Totals> = summary.machines.iter().map(|machine| machine.totals.clone()).collect();
    let usage = |name, rows: &[Totals]| Table::new(name, rows.iter().map(|totals| usage_row(totals, prices)));
    let bill = Bill::of(summary, prices);
    let senders = summary.senders.clone();
    let mut tables = vec![
        bill.table(),
        usage("total", std::slice::from_ref(&summary.total)),
        usage("keys", &summary.keys),
        Table::new("senders", senders.iter().map(|totals| sender_row(totals, prices))),
        usage("models", &summary.models),
        usage("machines", &machines),
        usage("clouds", &summary.clouds),
        usage("classes", &summary.classes),
        Table::new("rent", rented(summary).map(|machine| rent_row(summary, machine, prices))),
    ];
    tables.extend(options::tables(summary, prices, assumptions));
    tables.push(price_table(prices));
    tables.push(Table::new(INCOMPLETE, summary.incomplete.iter().map(|why| vec![("reason", text(why))])));
    let mut notes = NOTES.map(String::from).to_vec();
    notes.extend(compaction_note(summary));
    notes.extend(summary.is_compacted.then(|| STORED_SUMS.to_owned()));
    notes.extend(senders.iter().any(|totals| totals.name == UNKNOWN).then(|| UNKNOWN_SENDER.to_owned()));
    notes.extend(price_notes(summary, prices));
    notes.extend(options::missing_inputs(summary, prices));
    notes.extend(options::missing_evidence(summary));
    let charts = [chart("Tokens by key", &summary.keys), chart("Tokens by machine", &machines)];
    Document {
        title: format!("Pomona in {}{}", summary.month, if summary.is_over { "" } else { ", so far" }),
        summary: sentence(summary, &bill),
        charts: bill.chart().into_iter().chain(charts).collect(),
        tables,
        notes,
    }
}

/// Says what a month has lost at the ledger's limit.
pub fn compaction_note(summary: &Summary) -> Option<String> {
    summary.is_compacted.then(|| {
        "At its limit, the ledger kept only this month's sums. To keep the requests of other months, copy their \
         folders from coordinator/ledger."
            .to_owned()
    })
}

fn sentence(summary: &Summary, bill: &Bill<'_>) -> String {
    let Totals { requests, tokens, missed_minutes, .. } = &summary.total;
    let caveat = match summary.incomplete.as_slice() {
        [] => String::new(),
        [why] => format!("; records may be missing, since {why}"),
        [why, ..] => format!("; records may be missing, since {why}, and for other reasons"),
    };
    let cost = bill.sentence().map_or_default(|cost| cost + " ");
    if requests + missed_minutes == 0 && cost.is_empty() {
        return format!("The ledger has no records of this month{caveat}.");
    }
    format!(
        "{cost}Requests: {}, tokens: {}, missed minutes: {missed_minutes}{caveat}.",
        grouped(requests),
        grouped(tokens.total())
    )
}

fn usage_row(totals: &Totals, prices: &PriceList) -> Row {
    let energy = totals.joules.map(kwh);
    let metered = energy.map(|_| 100.0 * totals.metered_tokens.total() as f64 / totals.tokens.total() as f64);
    vec![
        ("name", text(&totals.name)),
        ("requests", count(totals.requests)),
        ("failed", count(totals.failed)),
        ("prompt_tokens", count(totals.tokens.prompt)),
        ("cached_tokens", count(totals.tokens.cached)),
        ("completion_tokens", count(totals.tokens.completion)),
        ("ttft_p50_ms", number(totals.ttft_p50_ms, 0)),
        ("ttft_p95_ms", number(totals.ttft_p95_ms, 0)),
        ("tok_s_p50", number(totals.tok_s_p50, 1)),
        ("total_tok_s", number(totals.engine_ms.map(|ms| 1e3 * totals.tokens.completion as f64 / ms), 1)),
        ("missed_minutes", count(totals.missed_minutes)),
        ("energy_kwh", number(energy, 4)),
        ("metered_percent", number(metered, 0)),
        ("energy_cost", number(energy_cost(totals, prices), 2)),
        ("cloud_cost", number(cloud_cost(totals), 2)),
        ("cost_elsewhere", number(cost_elsewhere(totals, prices), 2)),
    ]
}

fn sender_row(totals: &Totals, prices: &PriceList) -> Row {
    let mut row = usage_row(totals, prices);
    row.push(("joules", number(totals.joules, 0)));
    row
}

fn rent_row(summary: &Summary, machine: &Machine, prices: &PriceList) -> Row {
    let (totals, rented) = (&machine.totals, hours(machine.member_s as f64));
    let used = totals
        .engine_ms
        .or((totals.requests == 0).then_some(0.0))
        // Engines that work at the same time book more time than passes.
        .map(|ms| hours(ms / 1e3).min(rented));
    let rent = rent(summary, machine, prices);
    vec![
        ("name", text(&totals.name)),
        ("rented_hours", number(rented, 2)),
        ("used_hours", number(used, 2)),
        ("used_percent", number(used.map(|used| 100.0 * used / rented), 1)),
        ("rent", number(rent, 2)),
        ("rent_per_request", number(rent.map(|rent| rent / totals.requests as f64), 6)),
        ("rent_per_million_tokens", number(rent.map(|rent| 1e6 * rent / totals.tokens.total() as f64), 4)),
        ("cost_elsewhere", number(cost_elsewhere(totals, prices), 2)),
        ("billed_hours", number(billed_hours(summary, machine, prices), 2)),
    ]
}

/// Shows how the list was understood.
fn price_table(prices: &PriceList) -> Table {
    let rows = ITEMS.into_iter().flat_map(|(item, called, unit)| {
        let listed = prices.prices.iter().filter(move |((listed, _), _)| *listed == item);
        listed.map(move |((_, name), price)| {
            vec![
                ("item", text(called)),
                ("name", text(name)),
                ("price", Cell::Number(price.to_string())),
                ("per", text(unit)),
            ]
        })
    });
    Table::new("prices", rows)
}

/// Says that there is no price list; or else which of its names match nothing, and which hours of rent count.
pub fn price_notes(summary: &Summary, prices: &PriceList) -> Vec<String> {
    if prices.prices.is_empty() {
        return vec!["For costs, give a price list with --prices.".into()];
    }
    let known = summary.models.iter().chain(summary.machines.iter().map(|machine| &machine.totals));
    let mut names: std::collections::BTreeSet<_> = prices.prices.keys().map(|(_, name)| name).collect();
    names.retain(|name| !name.is_empty() && known.clone().all(|totals| totals.name != **name));
    names
        .iter()
        .map(|name| format!("The price list names {name}, which is no model or machine of this month."))
        .chain(rent_note(summary, prices))
        .collect()
}

fn chart(title: &str, rows: &[Totals]) -> Chart {
    let bar = |totals: &Totals| Bar {
        label: totals.name.clone(),
        value: totals.tokens.total() as f64,
        is_alarming: false,
    };
    let mut bars: Vec<Bar> = rows.iter().map(bar).collect();
    bars.sort_by(|a, b| b.value.total_cmp(&a.value));
    bars.truncate(MAX_BARS);
    Chart { title: title.into(), bars }
}
