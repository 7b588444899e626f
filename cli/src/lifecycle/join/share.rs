//! Offers a laptop's owner to decline other people's requests on battery.

use std::io::IsTerminal;
use std::path::Path;

use pomona_cluster_config::{Config, Source};
use pomona_common::Share;

use crate::arguments::ConfigCommand;
use crate::configure::config_command;
use crate::host::settings::{Process, read_text};
use crate::terminal::prompt::confirmed;

const QUESTION: &str = "Run other people's requests on this laptop only while it is plugged in? [y/N] ";

/// Asks on a terminal, unless the owner has chosen already. The answer goes into the file and into `config`.
pub(super) fn offer(config: &mut Config, file: Option<&Path>) -> anyhow::Result<()> {
    let is_terminal = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    if !is_terminal || !pomona_probe::has_battery(config.probe_script.as_deref()) {
        return Ok(());
    }
    let settings = config.settings(&read_text(file, &Process)?, &Process);
    let is_open = settings.iter().any(|one| one.key == Share::KEY && one.source == Source::Default);
    if is_open && confirmed(QUESTION)? {
        let (key, value) = (Share::KEY.to_owned(), Share::Mains.to_string());
        config_command::run(
            file,
            &Process,
            Some(&ConfigCommand::Set { key, value, more: Vec::new() }),
            false,
        )?;
        config.share = Share::Mains;
    }
    Ok(())
}
