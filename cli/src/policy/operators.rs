//! `pomona operator`: grants that let machines without a coordinator operate the cluster.

use pomona_admin::access::Role;
use pomona_admin::operators::{GRANT, Identity, LIST, OperatorList, REVOKE, REVOKE_ON_NODE, WHOAMI};
use pomona_cluster_config::Config;

use crate::arguments::OperatorCommand;
use crate::client::admin;
use crate::cluster::departure::Departure;
use crate::cluster::revocation::warn_of_outdated_machines;
use crate::terminal::{format, tables};

pub(crate) fn run(config: &Config, command: &OperatorCommand, json: bool) -> anyhow::Result<()> {
    let departure = match command {
        OperatorCommand::Revoke { name, node: None } => Departure::of_operator(config, name),
        OperatorCommand::Revoke { node: Some(node), .. } => Departure::of_node(config, node),
        _ => Departure::default(),
    };

    let (response, message) = match command {
        OperatorCommand::Add { name, node } => {
            let reply = admin::reply(config, &GRANT, [name, node], &())?;
            let when = if reply.value.changed { "now" } else { "already" };
            let message = format!(
                "{name} can {when} operate the cluster from {node}. `pomona operator revoke {name}` ends that."
            );
            (reply.json, message)
        }
        OperatorCommand::Revoke { name, node: None } => {
            let reply = admin::reply(config, &REVOKE, [name], &())?;
            (reply.json, format!("{name} is no longer an operator."))
        }
        OperatorCommand::Revoke { name, node: Some(node) } => {
            let reply = admin::reply(config, &REVOKE_ON_NODE, [name, node], &())?;
            (reply.json, format!("{name} can no longer operate the cluster from {node}."))
        }
        OperatorCommand::List => {
            let reply = admin::reply(config, &LIST, [], &())?;
            if !json {
                show(&reply.value);
                return Ok(());
            }
            (reply.json, String::new())
        }
        OperatorCommand::Whoami => {
            let reply = admin::reply(config, &WHOAMI, [], &())?;
            (reply.json, describe(&reply.value))
        }
    };
    if json {
        tables::print_json(&response)
    } else {
        tables::say(&message)
    }
    departure.report();
    if matches!(command, OperatorCommand::Revoke { .. }) {
        warn_of_outdated_machines(config);
    }
    Ok(())
}

fn show(list: &OperatorList) {
    let grants = list.grants.iter().map(|grant| {
        let state = format!("granted {} ago", format::ago(grant.granted_s));
        vec![grant.name.clone(), grant.node_name.clone(), state]
    });
    let tokens = list.tokens.iter().map(|token| {
        let state = format!("unused join token {}", token.id);
        vec![token.name.clone(), "-".to_owned(), state]
    });
    let rows: Vec<Vec<String>> = grants.chain(tokens).collect();
    if rows.is_empty() {
        tables::say("There are no operators yet. Add one with `pomona operator add NAME --node NODE`.");
    } else {
        tables::table(&["OPERATOR", "NODE", "STATE"], rows);
    }
}

fn describe(identity: &Identity) -> String {
    format!("{}\n{}", identity.name, permissions(identity.role))
}

fn permissions(role: Role) -> &'static str {
    match role {
        Role::Local => "This machine runs a coordinator, so every command works here.",
        Role::Operator => {
            "This machine has an operator grant. Only `pomona backup`, `pomona coordinator add` and `pomona listen` \
             need a coordinator's machine."
        }
        Role::Node => {
            "This machine has no operator grant. It may view nodes, models and settings, set its own power budget, \
             copy, prune and stop models on itself, drain itself and leave."
        }
        Role::Rented => {
            "This machine is rented. It may see its own state, set its own power budget, copy, prune and stop \
             models on itself, drain itself and leave."
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::OWN_STATUS;

    use super::*;

    #[test]
    fn an_operator_is_told_every_command_that_the_grant_does_not_cover() {
        // A node answers `OWN_STATUS` itself.
        let refused = pomona_admin::routes()
            .filter(|route| !Role::Operator.allows(route.access) && route.path != OWN_STATUS.route.path);
        let commands: Vec<_> = refused.filter_map(|route| route.path.rsplit('/').next()).collect();
        assert!(!commands.is_empty());
        for command in commands {
            let named = format!("`pomona {command}`");
            assert!(permissions(Role::Operator).contains(&named), "{named}");
        }
    }
}
