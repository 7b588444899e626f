//! Join tokens, and the approval, names, roles and revocation of nodes.

use std::io::IsTerminal;

use anyhow::bail;
use pomona_admin::membership::{self as api, CreatedToken, NodeChange, Token, TokenRequest};
use pomona_admin::shell_word;
use pomona_admin::status::TeamEndpoint;
use pomona_cluster_config::Config;
use pomona_common::{HostPort, MachineRole};

use crate::arguments::{CreateToken, TokenCommand};
use crate::client::admin::{self, call, reply};
use crate::cluster::departure::Departure;
use crate::cluster::lan::is_private;
use crate::cluster::revocation::warn_of_outdated_machines;
use crate::cluster::{dial, job_losses, last_copies, leases};
use crate::configure::listen;
use crate::host::machine::Machine;
use crate::host::network_check;
use crate::terminal::prompt::confirmed;
use crate::terminal::tables;

pub(crate) fn token(config: &Config, command: &TokenCommand, json: bool) -> anyhow::Result<()> {
    match command {
        TokenCommand::Create(options) => {
            create(config, &request(options), options.listen, options.dial.as_ref(), json)?;
        }
        TokenCommand::List => {
            let listed = reply(config, &api::LIST_TOKENS, [], &())?;
            if json { tables::print_json(&listed.json) } else { show_tokens(&listed.value) }
        }
        TokenCommand::Revoke { id } => {
            call(config, &api::REVOKE_TOKEN, [id], &())?;
            tables::say("The token is revoked.");
            warn_of_outdated_machines(config);
        }
    }
    Ok(())
}

fn request(options: &CreateToken) -> TokenRequest {
    let lease = |hours| leases::terms(hours, options.drain_minutes);
    TokenRequest {
        ttl_s: Some(options.minutes.saturating_mul(60)),
        role: Some(options.role.to_string()),
        name: options.name.clone(),
        lease: options.lease_hours.map(lease),
        operator: options.operator.clone(),
        uses: (options.uses > 1).then_some(options.uses),
    }
}

pub(crate) fn coordinator_token(config: &Config, minutes: u64, name: &str, json: bool) -> anyhow::Result<()> {
    let request = TokenRequest {
        ttl_s: Some(minutes.saturating_mul(60)),
        role: Some(api::COORDINATOR_ROLE.to_owned()),
        name: name.to_owned(),
        ..TokenRequest::default()
    };
    create(config, &request, false, None, json)?;

    if let Some(team) = admin::status(config).ok().and_then(|status| status.team).filter(|_| !json) {
        tables::say(&endpoint_note(&team));
    }
    Ok(())
}

/// Says whether a new coordinator serves the team.
fn endpoint_note(team: &TeamEndpoint) -> String {
    let is_plain = team.url.as_ref().is_some_and(|url| url.starts_with("http:"));
    let command = if is_plain { "`pomona listen --http --no-tls`" } else { "`pomona listen --http`" };
    if team.is_passed_on {
        format!(
            "The new coordinator opens the team's endpoint too, with TLS and the same API keys. On a laptop it stays\n\
             closed, until you run {command} there."
        )
    } else {
        format!("The new coordinator's endpoint stays closed: {command} there opens it to the team.")
    }
}

/// Creates the token first: a refused one must not open a port.
fn create(
    config: &Config,
    request: &TokenRequest,
    listens: bool,
    dial: Option<&HostPort>,
    json: bool,
) -> anyhow::Result<()> {
    let created = reply(config, &api::CREATE_TOKEN, [], request)?;
    let (mut token, mut shown) = (created.value, created.json);
    let id = token.details.id;
    let revoke = |_: &anyhow::Error| drop(call(config, &api::REVOKE_TOKEN, [&id], &()));
    if let Some(address) = dial {
        dial::for_token(config, &id, address).inspect_err(revoke)?;
    }
    if token.coordinator.ip().is_loopback() && (listens || agrees_to_listen(config, json)) {
        token.coordinator = listen::open_quic(config).inspect_err(revoke)?;
        shown = serde_json::to_value(&token)?;
    }
    if json {
        tables::print_json(&shown)
    } else {
        tables::say(&instructions(&token, dial, request.ttl_s.unwrap_or_default() / 60))
    }
    network_check::warn(config);
    Ok(())
}

fn agrees_to_listen(config: &Config, json: bool) -> bool {
    let question =
        "This coordinator listens on loopback, so no other machine can join. Listen on the network? [y/N] ";
    !json && Machine::of(config).has_coordinator() && is_interactive() && confirmed(question).unwrap_or(false)
}

fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal()
}

/// The lines to run on the new machine, and what the token grants.
fn instructions(token: &CreatedToken, dial: Option<&HostPort>, minutes: u64) -> String {
    let Token { role, operator, .. } = &token.details;
    let is_coordinator = role == api::COORDINATOR_ROLE;
    let is_local = token.coordinator.ip().is_loopback();
    let listen = if is_coordinator && !is_local { " --listen" } else { "" };
    let route = match dial {
        Some(address) => dial::join_option(address),
        None => format!("--coordinator {}{listen}", shell_word(&token.coordinator.to_string())),
    };
    let line = format!("pomona join {} {route}", token.token);
    let grant = match operator {
        _ if is_coordinator => "The token makes one machine a coordinator, and gives it the cluster's CA key: treat it like that key.\n\
             Three coordinators tolerate the loss of one; of two, the second only follows."
            .to_owned(),
        Some(operator) => format!("The token admits one machine, which can then change the cluster as {operator}. Keep it secret."),
        None => match token.details.uses_left {
            Some(uses) => format!("The token admits {uses} {role} machines. Keep it secret."),
            None => format!("The token admits one {role} machine. Keep it secret."),
        },
    };
    let machine = if token.details.uses_left.is_some() { "each" } else { "the" };
    let is_out_of_reach = *role == MachineRole::Rented.to_string() && is_private(token.coordinator.ip());
    let note = match (is_local, dial) {
        (true, Some(_)) => {
            "\n\nThe coordinator listens on loopback, so it cannot dial another machine: run `pomona listen` there."
        }
        (true, None) => {
            "\n\nThe coordinator listens on loopback, so these lines work only on its own machine.\n\
                 Run `pomona listen` there: it prints the address for --coordinator."
        }
        (false, None) if is_out_of_reach => {
            "\nA hosted Mac reaches this private address only over a VPN: use `pomona node add USER@HOST`, or a token with --dial HOST."
        }
        (false, _) => "",
    };
    format!(
        "On {machine} new machine, within {minutes} minutes, join and start a service that survives a logout:\n\n  \
         {line} --service\n\nOr join and run in the terminal:\n\n  {line} --start\n\n{grant}{note}"
    )
}

fn show_tokens(tokens: &[Token]) {
    if tokens.is_empty() {
        return tables::say("no open tokens; create one with `pomona token create`");
    }
    let now_s = pomona_clocks::wall_s();
    let rows = tokens.iter().map(|token| {
        let left = token.expires_s.saturating_sub(now_s);
        vec![
            token.id.to_string(),
            token.role.clone(),
            token.name.clone(),
            format!("{} min {} s", left / 60, left % 60),
            token.operator.clone().unwrap_or_else(|| "-".to_owned()),
            token.uses_left.unwrap_or(1).to_string(),
        ]
    });
    tables::table(&["TOKEN", "ROLE", "NAME", "EXPIRES IN", "OPERATOR", "USES LEFT"], rows.collect());
}

pub(crate) fn approve(config: &Config, node: &str, yes: bool) -> anyhow::Result<()> {
    let node = call(config, &api::SHOW_NODE, [&node], &())?;
    let (name, words) = (&node.name, node.words.as_deref().unwrap_or("-"));
    if !yes && !confirmed(&format!("Does {name} show {words}? [y/N] "))? {
        bail!("not approved");
    }
    call(config, &api::APPROVE_NODE, [&node.id], &())?;
    tables::say(&format!("{name} is approved, and connects within seconds."));
    Ok(())
}

pub(crate) fn revoke(config: &Config, node: &str, yes: bool) -> anyhow::Result<()> {
    let question = format!("Remove {node} from the cluster for good? [y/N] ");
    // A script has no terminal to answer in, and needs no `--yes`.
    let asks = !yes && is_interactive();
    if asks {
        job_losses::announce_of_node(config, node);
    }
    last_copies::confirm_loss(config, node, &question, asks)?;

    let has_coordinator =
        call(config, &api::SHOW_NODE, [&node], &()).is_ok_and(|shown| shown.coordinator.is_some());
    let departure = Departure::of_node(config, node);
    job_losses::report(&call(config, &api::REVOKE_NODE, [&node], &())?);

    let way_back = if has_coordinator {
        "Its coordinator stays in the cluster. To add the node again, run `pomona doctor` on that machine and \
             follow the advice."
    } else {
        "With a new token (`pomona token create`) the machine joins as a new node."
    };
    tables::say(&format!("{node} is removed, and its identity is revoked. {way_back}"));
    departure.report();
    warn_of_outdated_machines(config);
    Ok(())
}

pub(crate) fn rename(config: &Config, node: &str, name: &str) -> anyhow::Result<()> {
    let change = NodeChange { name: Some(name.to_owned()), role: None };
    call(config, &api::CHANGE_NODE, [&node], &change)?;
    tables::say(&format!("{node} is now called {name}."));
    Ok(())
}

pub(crate) fn set_role(config: &Config, node: &str, role: MachineRole) -> anyhow::Result<()> {
    let change = NodeChange { name: None, role: Some(role) };
    // A rented machine cannot operate the cluster.
    let departure = (role == MachineRole::Rented).then(|| Departure::of_node(config, node));
    call(config, &api::CHANGE_NODE, [&node], &change)?;

    tables::say(&format!("{node} is a {role} machine now."));
    departure.unwrap_or_default().report();
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use pomona_common::TokenId;

    use super::*;
    use crate::arguments::{Arguments, Command, parse_dial_address};

    #[test]
    fn printed_lines_parse_and_only_remote_coordinators_open_a_port() {
        for (role, address, listens, warns) in [
            ("rented", "192.168.1.20:7712", false, false),
            ("laptop", "127.0.0.1:7712", false, true),
            ("coordinator", "192.168.1.20:7712", true, false),
            ("coordinator", "127.0.0.1:7712", false, true),
        ] {
            let details = Token {
                id: TokenId::from_bits(1),
                role: role.into(),
                name: String::new(),
                expires_s: 0,
                operator: None,
                uses_left: None,
            };
            let token = CreatedToken {
                details,
                token: "pomona-join-1-x".into(),
                coordinator: address.parse().unwrap(),
            };
            let text = instructions(&token, None, 10);
            let lines = text.lines().filter(|line| line.starts_with("  pomona "));
            let flags =
                lines.map(|line| match Arguments::try_parse_from(line.split_whitespace()).unwrap().command {
                    Command::Join(join) => (join.service, join.start, join.listen),
                    other => panic!("{other:?}"),
                });
            assert_eq!(flags.collect::<Vec<_>>(), [(true, false, listens), (false, true, listens)]);
            assert_eq!(text.contains("pomona listen"), warns, "{text}");
        }
    }

    #[test]
    fn brackets_of_an_ipv6_address_are_quoted() {
        let details = Token {
            id: TokenId::from_bits(1),
            role: "rack".into(),
            name: String::new(),
            expires_s: 0,
            operator: None,
            uses_left: None,
        };
        let coordinator = "[fd00::1]:7712".parse().unwrap();
        let text =
            instructions(&CreatedToken { details, token: "pomona-join-1-x".into(), coordinator }, None, 10);
        assert!(text.contains("--coordinator '[fd00::1]:7712' --service"), "{text}");
    }

    #[test]
    fn rented_machine_that_may_reach_no_coordinator_is_told_the_way_out() {
        let host = parse_dial_address("mac.example").unwrap();
        for (role, address, dial, advises) in [
            ("rented", "192.168.1.20:7712", None, true),
            ("rented", "192.168.1.20:7712", Some(&host), false),
            ("rented", "127.0.0.1:7712", Some(&host), false),
            ("rented", "203.0.113.7:7712", None, false),
            ("rack", "192.168.1.20:7712", None, false),
        ] {
            let token = CreatedToken {
                details: Token {
                    id: TokenId::from_bits(1),
                    role: role.into(),
                    name: String::new(),
                    expires_s: 0,
                    operator: None,
                    uses_left: None,
                },
                token: "pomona-join-1-x".into(),
                coordinator: address.parse().unwrap(),
            };
            let text = instructions(&token, dial, 10);
            assert_eq!(text.contains("--dial HOST"), advises, "{text}");
            assert_eq!(text.contains("--coordinator"), dial.is_none(), "{text}");
        }
    }
}
