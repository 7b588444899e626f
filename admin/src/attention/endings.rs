//! API keys and approvals of clouds, in the week before their end and the week after it.

use std::collections::BTreeSet;

use pomona_common::policy::key::KeyRecord;
use pomona_common::policy::spending::Account;
use pomona_common::{BatchOwner, Class, CloudName, KeyId};
use pomona_decide::{Approval, ClusterState};

use super::Item;
use super::Severity::Warn;
use crate::shell_word;

const DAY_S: u64 = 86_400;
const NOTICE_S: u64 = 7 * DAY_S;
/// Time after its last request for which a key is in use: a monthly job needs its key too.
pub const IN_USE_S: u64 = 31 * DAY_S;
/// Keys that were created together end together, and must not crowd out other problems.
const MAX_NAMED: usize = 10;

#[derive(Debug, Clone)]
pub struct Ending {
    ends_s: u64,
    subject: Subject,
}

#[derive(Debug, Clone)]
enum Subject {
    /// The state shows batch files, jobs, and the requests of the last two days only.
    Key {
        id: KeyId,
        name: String,
        state_shows_use: bool,
    },
    Approval {
        cloud: CloudName,
        approval: Approval,
    },
}

impl Ending {
    /// Whether anything depends on the subject. `used` are the keys with a request within [`IN_USE_S`].
    pub fn is_in_use(&self, used: &BTreeSet<KeyId>) -> bool {
        match &self.subject {
            Subject::Key { id, state_shows_use, .. } => *state_shows_use || used.contains(id),
            Subject::Approval { .. } => true,
        }
    }
}

/// A subject that was made for a week or less would need attention all its life.
fn is_due(made_s: u64, ends_s: u64, now_s: u64) -> bool {
    ends_s.saturating_sub(made_s) > NOTICE_S && ends_s.abs_diff(now_s) <= NOTICE_S
}

/// The keys that are near their end, in use or not.
pub fn of_keys(state: &ClusterState, now_s: u64) -> Vec<Ending> {
    let ending = |(&id, key): (&KeyId, &KeyRecord)| {
        let ends_s = key.expires_s.filter(|ends_s| is_due(key.made_s, *ends_s, now_s))?;
        let spent = state.keys.spent.get(&Account { key: id, model: None });
        let state_shows_use = spent.is_some_and(|windows| !windows.is_long_over(now_s))
            || state.batches.has_owner(BatchOwner::Key(id));
        Some(Ending { ends_s, subject: Subject::Key { id, name: key.name.clone(), state_shows_use } })
    };
    state.keys.keys.iter().filter_map(ending).collect()
}

/// The approvals that a fallback list names, and that are near their end. Those of a cloud that `has_moved` from the
/// approved address are void already, and their remedy would approve an address that no operator has seen.
pub fn of_clouds(
    state: &ClusterState,
    has_moved: impl Fn(&CloudName, &str) -> bool,
    now_s: u64,
) -> Vec<Ending> {
    let lists = state.fallbacks.in_force();
    let named: BTreeSet<_> = Class::ALL.into_iter().flat_map(|class| lists.class(class).clouds()).collect();

    let ending = |(cloud, approval): (&CloudName, &Approval)| {
        let is_needed = named.contains(cloud) && !has_moved(cloud, &approval.address);
        (is_needed && is_due(approval.at_s, approval.until_s, now_s)).then(|| Ending {
            ends_s: approval.until_s,
            subject: Subject::Approval { cloud: cloud.clone(), approval: approval.clone() },
        })
    };
    state.clouds.approvals.iter().filter_map(ending).collect()
}

/// Names approvals first, and then the keys that are nearest to their end.
pub(super) fn items(endings: &[Ending], now_s: u64) -> Vec<Item> {
    let (mut keys, approvals): (Vec<&Ending>, Vec<&Ending>) =
        endings.iter().partition(|ending| matches!(ending.subject, Subject::Key { .. }));
    keys.sort_by_key(|ending| ending.ends_s.abs_diff(now_s));
    let unnamed = if keys.len() > MAX_NAMED { keys.split_off(MAX_NAMED - 1).len() } else { 0 };

    let mut items: Vec<_> = approvals.into_iter().chain(keys).map(|ending| item(ending, now_s)).collect();
    if unnamed > 0 {
        let problem = format!("{unnamed} more keys in use are within a week of their end");
        items.push(Item::new(Warn, problem, "`pomona key list` shows when each key expires"));
    }
    items
}

fn item(ending: &Ending, now_s: u64) -> Item {
    let time = match ending.ends_s.abs_diff(now_s) {
        seconds @ 0..7200 => format!("{} min", seconds.div_ceil(60).max(1)),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / DAY_S),
    };
    let end =
        if now_s < ending.ends_s { format!("expires in {time}") } else { format!("expired {time} ago") };

    match &ending.subject {
        Subject::Key { id, name, .. } => Item::new(
            Warn,
            format!("the key {name} {end}"),
            format!("to keep it and its jobs, run `pomona key change {} --days 90`", key_argument(*id, name)),
        ),
        Subject::Approval { cloud, approval } => {
            let Approval { at_s, until_s, monthly_money: money, monthly_tokens: tokens, .. } = approval;
            let days = until_s.saturating_sub(*at_s).div_ceil(DAY_S);
            let terms = format!("--days {days} --money {money} --tokens {tokens}");
            Item::new(
                Warn,
                format!("the approval of cloud:{cloud} {end}"),
                format!("to keep it, run `pomona cloud approve {cloud} {terms}`"),
            )
        }
    }
}

/// A key as a word of a command line: its id, if the name would be read as an option or end the quoted command.
pub fn key_argument(id: KeyId, name: &str) -> String {
    if name.starts_with('-') || name.contains('`') { id.to_string() } else { shell_word(name) }
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::KeyHash;
    use pomona_common::policy::spending::Amount;
    use pomona_common::{BlobDigest, BlobRef, Fallbacks, FileId, Money};
    use pomona_decide::{FilePurpose, FileRecord, Revision};

    use super::*;

    const KEY: KeyId = KeyId::from_bits(1);
    const END_S: u64 = 1000 * DAY_S;

    fn with_key(name: &str, life_s: u64) -> ClusterState {
        let record = KeyRecord::new(name, KeyHash([1; 32]), END_S - life_s);
        let mut state = ClusterState::default();
        state.keys.keys.insert(KEY, KeyRecord { expires_s: Some(END_S), ..record });
        state
    }

    fn with_approval(life_s: u64, list: &str) -> ClusterState {
        let approval = Approval {
            address: "https://a.example/v1".into(),
            by: "anna".into(),
            at_s: END_S - life_s,
            until_s: END_S,
            monthly_money: Money(20_500_000),
            monthly_tokens: 5000,
        };
        let set = Fallbacks { background: list.parse().unwrap(), ..Fallbacks::default() };

        let mut state = ClusterState::default();
        state.clouds.approvals.insert("away".parse().unwrap(), approval);
        state.fallbacks.0.push_back(Revision { set, by: "anna".into(), at_s: 0 });
        state
    }

    fn problems(endings: &[Ending], now_s: u64) -> Vec<String> {
        items(endings, now_s).into_iter().map(|item| item.problem).collect()
    }

    #[test]
    fn a_key_is_named_from_a_week_before_its_end_until_a_week_after() {
        let state = with_key("ci", 90 * DAY_S);
        for (now_s, end) in [
            (END_S - NOTICE_S - 1, None),
            (END_S - NOTICE_S, Some("expires in 7 days")),
            (END_S - DAY_S / 2, Some("expires in 12 h")),
            (END_S - 1, Some("expires in 1 min")),
            (END_S, Some("expired 1 min ago")),
            (END_S + NOTICE_S, Some("expired 7 days ago")),
            (END_S + NOTICE_S + 1, None),
        ] {
            let expected = Vec::from_iter(end.map(|end| format!("the key ci {end}")));
            assert_eq!(problems(&of_keys(&state, now_s), now_s), expected);
        }
    }

    #[test]
    fn keys_and_approvals_made_for_a_week_or_less_are_not_named() {
        for (life_s, count) in [(DAY_S, 0), (NOTICE_S, 0), (NOTICE_S + 1, 1)] {
            let approved = with_approval(life_s, "local,cloud:away");
            assert_eq!(of_keys(&with_key("ci", life_s), END_S - 60).len(), count);
            assert_eq!(of_clouds(&approved, |_, _| false, END_S - 60).len(), count);
        }
    }

    #[test]
    fn requests_or_batch_files_put_a_key_in_use() {
        let (now_s, unused) = (END_S - DAY_S, with_key("ci", 90 * DAY_S));
        let is_in_use = |state: &ClusterState| of_keys(state, now_s)[0].is_in_use(&BTreeSet::new());
        assert!(!is_in_use(&unused));
        for (used, expected) in [(KEY, true), (KeyId::from_bits(2), false)] {
            assert_eq!(of_keys(&unused, now_s)[0].is_in_use(&BTreeSet::from([used])), expected);
        }

        for (used_s, expected) in [(now_s, true), (now_s - 80 * DAY_S, false)] {
            let mut state = unused.clone();
            let windows = state.keys.spent.entry(Account { key: KEY, model: None }).or_default();
            windows.add(used_s, used_s, Amount { requests: 1, tokens: 1 });
            assert_eq!(is_in_use(&state), expected);
        }

        let results = FileRecord {
            number: 1,
            owner: BatchOwner::Key(KEY),
            name: "output.jsonl".into(),
            purpose: FilePurpose::BatchOutput,
            blob: BlobRef { digest: BlobDigest([7; 32]), bytes: 9 },
            created_s: 0,
            expires_s: END_S,
        };
        let mut state = unused;
        state.batches.files.insert(FileId::from_bits(1), results);
        assert!(is_in_use(&state));
    }

    #[test]
    fn an_approval_is_named_only_while_a_list_names_it_at_its_address() {
        let now_s = END_S - 3 * DAY_S;
        let named = with_approval(30 * DAY_S, "local,cloud:away");
        let expected = Item::new(
            Warn,
            "the approval of cloud:away expires in 3 days",
            "to keep it, run `pomona cloud approve away --days 30 --money 20.50 --tokens 5000`",
        );
        assert_eq!(items(&of_clouds(&named, |_, _| false, now_s), now_s), [expected]);

        assert!(of_clouds(&named, |_, _| false, END_S - 8 * DAY_S).is_empty());
        assert!(of_clouds(&named, |_, _| true, now_s).is_empty());
        assert!(of_clouds(&with_approval(30 * DAY_S, "local,cloud:other"), |_, _| false, now_s).is_empty());
    }

    #[test]
    fn the_remedy_survives_any_name() {
        for (name, argument) in [("night shift", "'night shift'".to_owned()), ("-x", KEY.to_string())] {
            let remedy = items(&of_keys(&with_key(name, 90 * DAY_S), END_S), END_S).remove(0).remedy;
            assert!(remedy.ends_with(&format!("`pomona key change {argument} --days 90`")), "{remedy}");
        }
    }

    #[test]
    fn many_keys_are_counted_after_the_nearest() {
        let mut state = ClusterState::default();
        for nth in 1..=50_u64 {
            let record = KeyRecord::new(&format!("k{nth}"), KeyHash([1; 32]), 0);
            let expires_s = Some(END_S + (51 - nth) * 60);
            state.keys.keys.insert(KeyId::from_bits(nth.into()), KeyRecord { expires_s, ..record });
        }

        let problems = problems(&of_keys(&state, END_S), END_S);
        assert_eq!((problems.len(), problems[0].as_str()), (MAX_NAMED, "the key k50 expires in 1 min"));
        assert!(problems[MAX_NAMED - 1].starts_with("41 more keys"), "{problems:?}");
    }
}
