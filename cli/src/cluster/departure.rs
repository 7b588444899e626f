//! Names what a departing operator has made that still works. It revokes nothing, since colleagues use those keys.

use std::collections::BTreeSet;
use std::time::Duration;

use pomona_admin::keys::{self, Key};
use pomona_admin::membership::{self, Token};
use pomona_admin::operators::{self, OperatorGrant};
use pomona_admin::{audit, shell_word};
use pomona_cluster_config::Config;
use pomona_common::NodeId;
use pomona_decide::AuditRecord;
use pomona_report::document::printable;
use serde_json::Value;

use crate::client::admin;
use crate::terminal::format::counted;
use crate::terminal::tables;

/// A frozen coordinator must not hold up the command itself.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// Read before the grant ends, since its holder may be the caller.
#[derive(Debug, Default)]
pub(crate) struct Departure {
    lines: Vec<String>,
}

#[derive(Debug, Default)]
struct Access {
    keys: Vec<Key>,
    tokens: Vec<Token>,
    grants: Vec<OperatorGrant>,
    changes: Vec<AuditRecord>,
    /// Entries that the answering coordinator's audit log lacks.
    missing_changes: u64,
}

impl Departure {
    /// For the end of a node's grant; empty if it has none.
    pub(crate) fn of_node(config: &Config, node: &str) -> Self {
        let find = || {
            let id = admin::call_within(config, LISTING_TIMEOUT, &membership::SHOW_NODE, [&node])?.id;
            let grants = admin::call_within(config, LISTING_TIMEOUT, &operators::LIST, [])?.grants;
            let grant = grants.into_iter().find(|grant| grant.node == id);
            Some(grant.map_or_default(|grant| Self::read(config, &grant.name, Some(id))))
        };
        find().unwrap_or_else(|| Self::unknown(&format!("an operator on {node}")))
    }

    /// For the end of all grants of an operator.
    pub(crate) fn of_operator(config: &Config, name: &str) -> Self {
        Self::read(config, name, None)
    }

    fn read(config: &Config, name: &str, node: Option<NodeId>) -> Self {
        Access::fetch(config)
            .map_or_else(|| Self::unknown(name), |access| Self { lines: access.checklist(name, node) })
    }

    fn unknown(operator: &str) -> Self {
        Self {
            lines: vec![format!(
                "API keys, tokens and grants that {operator} made stay valid: see `pomona audit`."
            )],
        }
    }

    pub(crate) fn report(self) {
        self.lines.iter().for_each(|line| tables::inform(&printable(line)));
    }
}

impl Access {
    fn fetch(config: &Config) -> Option<Self> {
        let changes = admin::call_within(config, LISTING_TIMEOUT, &audit::CHANGES, [])?;
        let now_s = pomona_clocks::wall_s();
        let mut keys = admin::call_within(config, LISTING_TIMEOUT, &keys::LIST, [])?;
        keys.retain(|key| key.expires_s.is_none_or(|end_s| now_s < end_s));

        Some(Self {
            keys,
            tokens: admin::call_within(config, LISTING_TIMEOUT, &membership::LIST_TOKENS, [])?,
            grants: admin::call_within(config, LISTING_TIMEOUT, &operators::LIST, [])?.grants,
            missing_changes: count_missing(changes.iter().map(|entry| entry.number)),
            changes: changes.into_iter().map(|entry| entry.record).collect(),
        })
    }

    /// `node` is the only machine on which the grant ends, if it is only one.
    fn checklist(&self, name: &str, node: Option<NodeId>) -> Vec<String> {
        // An author is `NAME@NODE`, or the user's plain name on a coordinator's machine.
        let is_theirs = |change: &&AuditRecord| change.by.split('@').next() == Some(name);
        let theirs = || self.changes.iter().filter(is_theirs);
        let mut items = Vec::new();

        // An operator who has set a secret has seen it. The previous secret still works during a grace period.
        for key in &self.keys {
            let sets_secret = |change: &&AuditRecord| {
                matches!(change.action.as_str(), "key.create" | "key.rotate")
                    && change.subject.ends_with(&key.id.to_string())
            };
            let seen = self.changes.iter().rev().filter(sets_secret);
            if seen.take(1 + usize::from(key.grace_until_s.is_some())).any(|change| is_theirs(&change)) {
                let word = shell_word(&key.name);
                items.push(format!(
                    "the API key {word}: `pomona key revoke {word}`, or `pomona key rotate {word} --grace-hours 0`"
                ));
            }
        }

        for token in &self.tokens {
            let ends_now = node.is_none() && token.operator.as_deref() == Some(name);
            if !ends_now
                && theirs()
                    .any(|change| change.action == "token.create" && change.subject == token.id.to_string())
            {
                let admits = token
                    .operator
                    .as_ref()
                    .map_or(format!("a {}", token.role), |name| format!("the operator {name}"));
                items.push(format!("a join token for {admits}: `pomona token revoke {}`", token.id));
            }
        }

        for grant in &self.grants {
            let is_own = grant.name == name;
            let stays = !is_own || node.is_some_and(|node| node != grant.node);
            if stays && (is_own || theirs().any(|change| is_origin_of(change, grant))) {
                let OperatorGrant { name, node_name, .. } = grant;
                let command =
                    format!("pomona operator revoke {} --node {}", shell_word(name), shell_word(node_name));
                items.push(format!("the grant of {name} on {node_name}: `{command}`"));
            }
        }

        let mut lines: Vec<_> = items.iter().map(|item| format!("  - {item}")).collect();
        if !lines.is_empty() {
            lines.insert(0, format!("These were made by or for {name}, and still work:"));
        }

        if self.missing_changes > 0 {
            lines.push(format!(
                "This coordinator's audit log is incomplete: it lacks {}, so {name} may have made more. Check `pomona key \
                 list`, `pomona token list` and `pomona operator list`.",
                counted(self.missing_changes, "change")
            ));
        } else if lines.is_empty() {
            lines.push(format!("The audit log has no API key, token or grant by {name} that still works."));
        }
        lines
    }
}

/// Entries are numbered from 1. A coordinator that joined later has only those that the state still had then.
fn count_missing(numbers: impl Iterator<Item = u64>) -> u64 {
    let present: BTreeSet<u64> = numbers.collect();
    present.last().map_or(0, |last| last.saturating_sub(present.len() as u64))
}

/// Whether a change has made a grant, directly or through a token.
fn is_origin_of(change: &AuditRecord, grant: &OperatorGrant) -> bool {
    match change.action.as_str() {
        "operator.add" => change.subject == grant.name && change.detail.ends_with(&grant.node.to_string()),
        "token.create" => serde_json::from_str::<Value>(&change.detail)
            .is_ok_and(|detail| detail["operator"] == grant.name.as_str()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::TokenId;

    use super::*;

    fn access() -> Access {
        let grant = |name: &str, bits| OperatorGrant {
            name: name.into(),
            node: NodeId::from_bits(bits),
            node_name: format!("mac-{bits}"),
            granted_s: 0,
        };
        let token = |bits, operator: &str| Token {
            id: TokenId::from_bits(bits),
            role: "laptop".into(),
            name: String::new(),
            expires_s: 0,
            operator: Some(operator.into()),
            uses_left: None,
        };
        let made_token = |by: &str, bits, operator: &str| AuditRecord {
            by: by.into(),
            action: "token.create".into(),
            subject: TokenId::from_bits(bits).to_string(),
            detail: format!(r#"{{"operator":"{operator}"}}"#),
            at_s: 0,
        };

        Access {
            keys: Vec::new(),
            tokens: vec![token(1, "spare"), token(2, "leaver"), token(3, "new")],
            grants: vec![grant("leaver", 1), grant("leaver", 2), grant("friend", 3), grant("lead", 4)],
            changes: vec![
                made_token("leaver@mac-1", 1, "spare"),
                made_token("leaver@mac-1", 2, "leaver"),
                made_token("leaver2@mac-4", 3, "new"),
                made_token("leaver@mac-2", 4, "friend"),
            ],
            missing_changes: 0,
        }
    }

    #[test]
    fn the_checklist_has_what_a_leaver_made_and_what_the_command_does_not_end() {
        let parts =
            ["operator spare", "operator leaver", "operator new", "on mac-1", "on mac-2", "friend", "lead "];
        let named = |node| {
            let checklist = access().checklist("leaver", node).join("\n");
            parts.map(|part| checklist.contains(part))
        };

        assert_eq!(named(None), [true, false, false, false, false, true, false]);
        assert_eq!(named(Some(NodeId::from_bits(1))), [true, true, false, false, true, true, false]);
        assert!(access().checklist("lead", None)[0].starts_with("The audit log has no"));
    }

    #[test]
    fn a_change_on_a_coordinators_machine_counts_but_not_a_similar_name() {
        for (author, is_theirs) in
            [("ann", true), ("ann@mini", true), ("anna", false), ("node:ann", false), ("ben@ann", false)]
        {
            let mut access = access();
            access.changes[0].by = author.into();

            assert_eq!(
                access.checklist("ann", None).concat().contains("operator spare"),
                is_theirs,
                "{author}"
            );
        }
    }

    #[test]
    fn an_incomplete_log_gives_no_all_clear() {
        for (numbers, missing) in
            [(&[][..], 0), (&[1, 2, 3], 0), (&[1, 2, 2, 3], 0), (&[45, 46], 44), (&[1, 2, 5], 2)]
        {
            assert_eq!(count_missing(numbers.iter().copied()), missing, "{numbers:?}");
        }

        for name in ["lead", "leaver"] {
            let checklist = Access { missing_changes: 44, ..access() }.checklist(name, None).concat();
            assert!(
                checklist.contains("lacks 44 changes") && !checklist.contains("has no API key"),
                "{checklist}"
            );
        }
    }
}
