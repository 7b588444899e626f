//! The service levels that the cluster agrees on.

use pomona_admin::slo::{self as api, ServiceLevels};
use pomona_cluster_config::Config;
use pomona_common::{Class, SLO_NAMES};

use crate::arguments::SloCommand;
use crate::client::{admin, agreed};
use crate::terminal::tables;

pub(crate) fn run(config: &Config, command: &SloCommand, json: bool) -> anyhow::Result<()> {
    let change = match command {
        SloCommand::Show => {
            agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show);
            return Ok(());
        }
        SloCommand::Set { values } => agreed::setting(agreed::numbers(values, "interactive.ttft_ms=600")?),
        SloCommand::Rollback { version } => agreed::rollback(*version),
    };
    let done = "The service levels are set, and reach every node within seconds: see `pomona slo show`.";
    agreed::change(config, &api::CHANGE, change, done)
}

fn show(ServiceLevels { slos, history }: &ServiceLevels) {
    match slos.version {
        0 => tables::say("The built-in defaults; each node's configuration sets its queues:"),
        version => tables::say(&format!("Version {version}")),
    }
    let columns = Class::ALL.map(|class| {
        let slo = slos.class(class);
        [slo.queue, slo.wait_s, slo.ttft_ms, slo.ttft_us_per_token, slo.tok_s]
    });
    let row = |(at, name): (usize, &str)| {
        let values = columns.iter().map(|column| column[at].to_string());
        std::iter::once(name.to_owned()).chain(values).collect()
    };
    let header: Vec<_> = std::iter::once("SERVICE LEVEL").chain(Class::ALL.map(Class::as_str)).collect();
    tables::table(&header, SLO_NAMES.into_iter().enumerate().map(row).collect());

    if Class::ALL.into_iter().any(|class| slos.class(class).follows_prefill_speed(class)) {
        tables::say(
            "A default ttft_us_per_token rises to what each machine needs at its best prefill speed.",
        );
    }
    agreed::versions(history);
}
