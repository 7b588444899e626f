//! `pomona report`: a month's usage with the user's prices.

mod brief;
mod requests;

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use pomona_admin::usage;
use pomona_cluster_config::Config;
use pomona_common::plain_text::{Encoding, UTF_8};
use pomona_ledger::Month;
use pomona_report::document::printable;
use pomona_report::finance;
use pomona_report::options::Assumptions;
use pomona_report::prices::PriceList;
use pomona_report::sheet;

use crate::arguments::{Format, Output, Report};
use crate::client::admin;
use crate::measure::documents;
use crate::terminal::screen::Screen;
use crate::terminal::tables;

const MAX_PRICE_LIST_BYTES: u64 = 1 << 20;

pub(crate) fn run(config: &Config, report: &Report, json: bool) -> anyhow::Result<()> {
    if requests::are_asked_for(report) {
        return requests::run(config, report, json);
    }

    let prices = match &report.prices {
        Some(path) => {
            read_prices(path, report.encoding).with_context(|| format!("cannot use {}", path.display()))?
        }
        None => PriceList::default(),
    };
    let month = report.month.unwrap_or_else(|| Month::of(pomona_clocks::wall_s()));
    let summary = admin::call(config, &usage::MONTH, [&month], &())?;
    if report.output.table.is_some() {
        // One table usually goes to a program, which ignores notes.
        for why in &summary.incomplete {
            tables::inform(&format!("warning: records may be missing: {}", printable(why)));
        }
    }
    let assumptions = Assumptions { life_months: report.life_months, busy_percent: report.busy_percent };
    let document = finance::report(&summary, &prices, &assumptions);
    let is_plain = !json && matches!(report.output, Output { file: None, format: None, table: None });
    let Some(screen) = Screen::unless(report.all).filter(|_| is_plain) else {
        return documents::write(document, &report.output, json, Format::Text);
    };
    let notes = [Vec::from_iter(finance::compaction_note(&summary)), finance::price_notes(&summary, &prices)];
    tables::say(&brief::lines(screen, &document, &notes.concat()).join("\n"));
    Ok(())
}

pub(crate) fn read_prices(path: &Path, encoding: Option<&'static Encoding>) -> anyhow::Result<PriceList> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_PRICE_LIST_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= MAX_PRICE_LIST_BYTES, "a price list has 1 MiB at most");
    PriceList::parse(&sheet::text(&bytes, encoding.unwrap_or(UTF_8))?).map_err(anyhow::Error::msg)
}
