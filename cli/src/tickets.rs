//! `pomona ticket`: the evidence of acceptance runs and of gates.

use anyhow::Context;
use hyper::Method;
use pomona_cluster_config::Config;
use pomona_report::acceptance::Run;
use pomona_report::document::{Document, printable};
use pomona_report::ticket::{self, GateTicket};
use serde_json::json;

use crate::admin::ask;
use crate::arguments::{Format, Output, TicketCommand};
use crate::{documents, tables};

pub(crate) const STEPS: &str = "/admin/v1/acceptance/steps";

struct Ticket {
    name: String,
    opened: String,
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
fn all(config: &Config) -> anyhow::Result<Vec<Ticket>> {
    let runs = Run::all(tables::list(&ask(config, &Method::GET, STEPS)?));
    let gates: Vec<GateTicket> =
        serde_json::from_value(ask(config, &Method::GET, "/admin/v1/gates")?["tickets"].take())?;
    let documents = gates
        .into_iter()
        .map(ticket::of_gate)
        .chain(runs.iter().filter_map(ticket::of_run));
    let mut tickets = Vec::from_iter(documents.map(|document| {
        let overview = &document.json()["ticket"][0];
        Ticket {
            name: tables::text(&overview["ticket"]),
            opened: tables::text(&overview["opened"]),
            document,
        }
    }));
    tickets.sort_by(|a, b| a.opened.cmp(&b.opened));
    Ok(tickets)
}

fn list(tickets: Vec<Ticket>, json: bool) {
    let rows = tickets
        .into_iter()
        .map(|ticket| [ticket.name, ticket.opened, printable(&ticket.document.summary)]);
    if json {
        tables::print_json(&rows.map(|[ticket, opened, summary]| json!({ "ticket": ticket, "opened": opened, "summary": summary })).collect());
    } else {
        tables::table(&["TICKET", "OPENED", "SUMMARY"], rows.map(Vec::from).collect());
    }
}
