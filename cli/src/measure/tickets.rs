//! `pomona ticket`: the evidence of acceptance runs and of gates.

use anyhow::Context;
use pomona_admin::gates::GateTicket;
use pomona_admin::{acceptance, gates};
use pomona_cluster_config::Config;
use pomona_common::unit::exact;
use pomona_decide::gates::rules::rule;
use pomona_report::acceptance::Run;
use pomona_report::document::{Document, printable};
use pomona_report::gate_ticket::{self, GateEvidence, GateLimit};
use pomona_report::ticket;
use serde::Serialize;

use crate::arguments::{Format, Output, TicketCommand};
use crate::client::admin;
use crate::measure::documents;
use crate::terminal::tables;

/// A row of `ticket list`, with its document.
#[derive(Serialize)]
struct ListedTicket {
    #[serde(rename = "ticket")]
    name: String,
    opened: String,
    summary: String,
    #[serde(skip)]
    document: Document,
}

pub(crate) fn run(config: &Config, command: &TicketCommand, json: bool) -> anyhow::Result<()> {
    let mut tickets = all(config)?;
    let (name, output, usual) = match command {
        TicketCommand::List => {
            list(tickets, json);
            return Ok(());
        }
        TicketCommand::Show { ticket } => (ticket, &Output::default(), Format::Text),
        TicketCommand::Export { ticket, output } => (ticket, output, Format::Markdown),
    };
    tickets.retain(|ticket| name.as_ref().is_none_or(|name| *name == ticket.name));
    let ticket = tickets.pop().with_context(|| match name {
        Some(name) => format!("there is no ticket `{name}`: see `pomona ticket list`"),
        None => "there is no ticket yet: `pomona accept` makes one".into(),
    })?;
    documents::write(ticket.document, output, json, usual)
}

/// Every ticket, the oldest first.
fn all(config: &Config) -> anyhow::Result<Vec<ListedTicket>> {
    let runs = Run::all(&admin::get(config, &acceptance::LIST_STEPS)?);
    let gates = admin::get(config, &gates::SHOW)?.tickets.into_iter();
    let documents = gates.map(of_gate).chain(runs.iter().filter_map(ticket::of_run));
    let mut tickets: Vec<_> = documents
        .map(|document| ListedTicket {
            name: overview_cell(&document, "ticket"),
            opened: overview_cell(&document, "opened"),
            summary: printable(&document.summary),
            document,
        })
        .collect();
    tickets.sort_by(|a, b| a.opened.cmp(&b.opened));
    Ok(tickets)
}

fn of_gate(ticket: GateTicket) -> Document {
    let samples = ticket.samples.iter().map(|sample| (sample.ago_s, f64::from(sample.value)));
    let rule = rule(ticket.gate);
    gate_ticket::document(GateEvidence {
        number: ticket.number,
        name: ticket.name,
        gate: ticket.gate,
        model: ticket.model.map(String::from),
        opened_s: ticket.opened_s,
        closed: ticket.closed,
        text: ticket.text,
        reason: ticket.reason,
        samples: samples.collect(),
        rule: GateLimit { measures: rule.measures.into(), unit: rule.unit.into(), limit: exact(rule.limit) },
        setup: ticket.setup,
    })
}

/// A cell of the table `ticket`, which has one row.
fn overview_cell(document: &Document, column: &str) -> String {
    let overview = document.tables.iter().filter(|table| table.name == "ticket");
    let mut cells = overview.flat_map(|table| &table.rows).flatten();
    let cell = cells.find(|(name, _)| *name == column);
    cell.map_or_default(|(_, cell)| cell.as_str().to_owned())
}

fn list(tickets: Vec<ListedTicket>, json: bool) {
    if json {
        tables::print_json(&tickets);
    } else {
        let rows = tickets.into_iter().map(|ticket| vec![ticket.name, ticket.opened, ticket.summary]);
        tables::table(&["TICKET", "OPENED", "SUMMARY"], rows.collect());
    }
}
