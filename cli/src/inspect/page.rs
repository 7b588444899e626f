//! Opens the cluster's page as an operator.

use std::process::{Command, Stdio};

use anyhow::Context;
use pomona_cluster_config::Config;

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::start::start_command;
use crate::terminal::tables;

pub(crate) fn open(config: &Config, only_print: bool, json: bool) -> anyhow::Result<()> {
    let machine = Machine::of(config);
    let part = machine.part_for_tools();
    if !machine.runs(part) {
        anyhow::bail!("Pomona does not run on this machine: `{}` starts it", start_command(config));
    }

    let address = machine.http(part);
    let secret = pomona_api::invite_operator(&config.state, &admin::user(config))
        .context("cannot write to the state folder")?;
    let link = format!("http://{address}/#secret={secret}");
    if json {
        tables::print_json(&serde_json::json!({ "link": link }));
        return Ok(());
    }
    tables::say(&format!("{link}\n\nThe link works once, within two minutes, on this machine."));
    if !only_print && let Err(error) = start_browser(config, &link) {
        tables::say(&format!("Open it yourself: no browser could be started ({error})."));
    }
    Ok(())
}

/// Passes the link in a private file, since other users can read a process's arguments.
fn start_browser(config: &Config, link: &str) -> std::io::Result<()> {
    let file = config.state_folder().sign_in_page();
    std::fs::write(&file, format!("<!doctype html><meta http-equiv=refresh content=\"0;url={link}\">"))?;
    let opener = if pomona_common::platform::is_macos() { "open" } else { "xdg-open" };
    Command::new(opener)
        .arg(file)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(drop)
}
