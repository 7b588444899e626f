//! `pomona model search`: good models and those of the hub, with their fit on the cluster's machines.

mod results;
mod table;

use std::time::Duration;

use anyhow::ensure;
use pomona_admin::status::{STATUS, Status};
use pomona_cluster_config::Config;
use pomona_node::engine_check;

use self::results::{Results, Scope};
use super::fleet::{self, Group, Member};
use super::{hub_search, store};
use crate::arguments::Purpose;
use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::runtime;
use crate::terminal::tables;

const MAX_QUERY_CHARS: usize = 200;
/// A frozen cluster must not hold up the list.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn run(
    config: &Config,
    words: &[String],
    purpose: Option<Purpose>,
    json: bool,
) -> anyhow::Result<()> {
    let query = words.iter().flat_map(|word| word.split_whitespace()).collect::<Vec<_>>().join(" ");
    ensure!(
        query.chars().count() <= MAX_QUERY_CHARS,
        "a search has at most {MAX_QUERY_CHARS} characters: give a few words of the model's name"
    );
    let status: Status = admin::call_within(config, STATUS_TIMEOUT, &STATUS, []).unwrap_or_default();
    let mut groups = fleet::of_cluster(&status, Machine::of(config).node_id().ok().as_deref());
    let is_cluster = !groups.is_empty();
    if !is_cluster {
        groups.extend(this_machine(config));
    }
    let hits =
        if query.is_empty() { Ok(Vec::new()) } else { hub_search::search(store::hub(), &query, purpose) };
    let scope = Scope { status: &status, groups: &groups, is_cluster };
    let results = Results::new(&scope, &query, purpose, hits);
    if json {
        tables::print_json(&results)
    } else {
        table::print(&results, query.is_empty())
    }
    Ok(())
}

fn this_machine(config: &Config) -> Option<Group> {
    let engine = pomona_node::engine_path(config).and_then(|program| {
        let runtime = runtime::current_thread().ok()?;
        runtime.block_on(engine_check::info(&program)).ok()
    });
    let hardware = fleet::probed_hardware(config, engine.and_then(|engine| engine.gpu_limit))?;
    let (chip, _) = pomona_probe::chip_and_os(config.probe_script.as_deref());
    let member = Member { name: "this machine".to_owned(), is_own: true, ..Member::default() };
    Some(Group::new(&chip, hardware, member))
}
