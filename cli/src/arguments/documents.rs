//! Arguments of `pomona ticket` and `pomona report`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum, value_parser};
use pomona_ledger::Month;

#[derive(Debug, Subcommand)]
pub(crate) enum TicketCommand {
    /// List the tickets of acceptance runs and of gates.
    List,
    /// Show a ticket in the terminal.
    Show {
        /// Its name in `pomona ticket list`; the latest by default.
        ticket: Option<String>,
    },
    /// Write a ticket as Markdown (the default), HTML, JSON or CSV.
    Export {
        /// Its name in `pomona ticket list`; the latest by default.
        ticket: Option<String>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// The month in UTC, such as 2026-12; the present one by default.
    #[arg(long)]
    pub(crate) month: Option<Month>,
    /// Price list: a CSV file with the columns item, name and price.
    ///
    /// Items are energy (per kWh), rent (per hour), purchase (of a mini), and input, cached_input and output (per
    /// million tokens elsewhere). The name is a machine or a model, or empty for all.
    ///
    /// The item `minimum_hours` is no price, but the hours that a provider bills at least. Rent runs from a Mac's
    /// joining until it leaves or its lease ends. A machine's energy is divided equally among its running answers. Idle
    /// time, and machines without a power sensor, count no energy.
    #[arg(long)]
    pub(crate) prices: Option<PathBuf>,
    /// Encoding of the price list if it is not UTF-8, such as windows-1252 or macintosh. A byte order mark overrules it.
    #[arg(long, requires = "prices", value_name = "LABEL", value_parser = super::encoding)]
    pub(crate) encoding: Option<&'static pomona_common::plain_text::Encoding>,
    /// Months over which a bought mini is written off.
    #[arg(long, default_value_t = 36, value_parser = value_parser!(u32).range(1..=240))]
    pub(crate) life_months: u32,
    /// Share of a month in which another mini could be kept busy.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=100))]
    pub(crate) busy_percent: u32,
    /// Show one request, by the id in its response or in `x-pomona-request-id`.
    #[arg(long, value_name = "ID")]
    pub(crate) request: Option<String>,
    /// List the requests from this local time on, such as `15:00`, `yesterday 15:00` or `2026-12-30 15:00`.
    #[arg(long, value_name = "TIME", conflicts_with = "month")]
    pub(crate) since: Option<String>,
    /// List the requests before this local time.
    #[arg(long, value_name = "TIME", conflicts_with = "month")]
    pub(crate) until: Option<String>,
    /// List the requests of this API key, or those that this machine sent without one.
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,
    /// Show everything, as without a terminal.
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) output: Output,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Output {
    /// Write to this new file, in the format given by its extension.
    #[arg(long = "output", short = 'o')]
    pub(crate) file: Option<PathBuf>,
    /// Output format; overrides the file's extension.
    #[arg(long)]
    pub(crate) format: Option<Format>,
    /// Output only the table with this name.
    #[arg(long)]
    pub(crate) table: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    #[value(alias = "txt")]
    Text,
    #[value(alias = "md")]
    Markdown,
    Html,
    Json,
    Csv,
}
