//! Where a request that came to a node's own endpoint is answered: here, or through which coordinator.
//!
//! Targets in order, for a machine with a coordinator in reach: *here* is its engine, *cluster* any machine that a
//! coordinator finds. The second is asked when the first refuses (its queue is full, say):
//!
//! | the machine | interactive | background | batch |
//! |---|---|---|---|
//! | is well, and has the model | here, cluster | here, cluster | cluster, here |
//! | its queue is full | cluster, here | cluster, here | cluster, here |
//! | is slowed down, so that a prompt so long comes late, and sooner elsewhere | cluster if it begins at once, here, cluster | as interactive | cluster, here |
//! | is too busy for this request (see [`offload`](crate::offload)) | cluster if it begins at once, here, cluster | as interactive | cluster, here |
//! | runs at under half its usual speed | cluster if it ends sooner, here, cluster | as interactive | cluster, here |
//! | has freed the model, and lacks the memory to load it | cluster if it begins at once, here, cluster | as interactive | cluster, here |
//! | is pressured (hot, short of memory, busy with a person) | here, cluster | cluster, here | cluster, here (which refuses) |
//! | is asleep soon (on its battery) | here, cluster | cluster, here | cluster, here (which refuses) |
//! | is drained, and still has the model | here, cluster | here, cluster | cluster, here |
//! | is drained, and the context is long | cluster if it begins at once, here, cluster | as interactive | cluster, here |
//! | is drained, and the model has gone elsewhere | cluster | cluster | cluster |
//! | has little or no room for the prompt, and another machine has more | cluster, here | cluster, here | cluster, here |
//! | has an unwell engine, and the list names other machines | cluster, here | cluster, here | cluster, here |
//! | loads the model, or loads it again | cluster, here (which waits) | cluster, here | cluster, here |
//! | has not the model | cluster | cluster | cluster |
//!
//! The batch column is for fallback lists that name `local` after others. If `local` comes first, batch is treated as
//! background; without `local`, this engine never gets batch. With no coordinator in reach there is no *cluster*, and
//! if this engine may not be asked either, the request is refused with the reason.

use pomona_common::protocol::illness::{Illness, Symptom};
use pomona_common::{Class, Fallback, Seek, ShedLevel, limits};

/// A target to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IngressTarget {
    /// This node's engine: no network, no coordinator.
    Here,
    /// Any node that the coordinator with this number finds.
    Coordinator(u64),
}

/// The state of a request's model on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalModel {
    /// Loaded, and nothing speaks against an answer here.
    Loaded,
    /// Loaded, but this machine is slowed down so that the prompt comes late (see [`Promptness`](crate::Promptness)).
    Late,
    /// Loaded, but the request should leave (see [`Offloader`](crate::offload::Offloader)), or is long and this node
    /// drained, or its dormant model has no room, or the engine is slow.
    Busy,
    /// Loaded, but the prompt leaves little or no room for an answer, and another node has a larger context.
    Small,
    /// Loaded, but the engine is unwell.
    Unwell,
    /// It is to be loaded, or loaded again: requests wait for it.
    Expected,
    /// Nothing, or other contents under the name, or the request may not be answered here.
    Absent,
}

/// A coordinator with which there is a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reachable {
    pub number: u64,
    /// Round trip to it, microseconds, smoothed.
    pub rtt_us: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    pub target: IngressTarget,
    /// Which machines will do.
    pub seek: Seek,
    pub why: &'static str,
}

impl Attempt {
    fn here(why: &'static str) -> Self {
        Self { target: IngressTarget::Here, seek: Seek::Any, why }
    }
}

/// When the engine here is asked, beside the coordinators, and why.
enum Turn {
    First(&'static str),
    /// After other machines that can begin at once.
    Second(&'static str),
    Last(&'static str),
    Never,
}

/// What an engine's illness makes of a loaded model for a request at its own endpoint; `None` if it changes nothing. A
/// turn of a conversation that a silent engine has cached goes there, and leaves again at once if a prefill elsewhere is
/// quicker than the wait.
pub fn under_illness(illness: Illness, list: &Fallback, cached_tokens: u32) -> Option<LocalModel> {
    match illness.symptom {
        _ if illness.wants_trial || !list.has_pools() => None,
        Symptom::Silent { .. } if cached_tokens as usize >= limits::KV_TRANSFER_TOKENS => None,
        Symptom::Failing | Symptom::Silent { .. } => Some(LocalModel::Unwell),
        Symptom::Slow { .. } => Some(LocalModel::Busy),
    }
}

/// Orders the targets, best first; those in `avoid`, which failed this answer, come last. Of coordinators the nearest
/// goes first, ties by number.
pub fn attempts(
    class: Class,
    here: LocalModel,
    shed_level: ShedLevel,
    list: &Fallback,
    coordinators: &[Reachable],
    avoid: &[IngressTarget],
) -> Vec<Attempt> {
    let mut nearest = coordinators.to_vec();
    // Half a millisecond is noise.
    nearest.sort_by_key(|reachable| (reachable.rtt_us / 500, reachable.number));

    let mut order = through_each(&nearest, Seek::Any, "elsewhere in the cluster");
    match turn(class, here, shed_level, list.local()) {
        Turn::First(why) => order.insert(0, Attempt::here(why)),
        Turn::Second(why) => {
            let sooner = through_each(&nearest, Seek::Better, "starts at once on another node");
            order = [sooner, vec![Attempt::here(why)], order].concat();
        }
        Turn::Last(why) => order.push(Attempt::here(why)),
        Turn::Never => {}
    }
    // Stable: the order within both parts stays.
    order.sort_by_key(|attempt| avoid.contains(&attempt.target));
    order
}

fn through_each(coordinators: &[Reachable], seek: Seek, why: &'static str) -> Vec<Attempt> {
    let targets = coordinators.iter().map(|coordinator| IngressTarget::Coordinator(coordinator.number));
    targets.map(|target| Attempt { target, seek, why }).collect()
}

/// Implements the table in the module's documentation. `local` says whether this machine is first in the class's list,
/// and is `None` if it is not in it.
fn turn(class: Class, here: LocalModel, shed_level: ShedLevel, local: Option<bool>) -> Turn {
    let is_shedding = shed_level.sheds(class);
    match (here, local) {
        (LocalModel::Absent, _) | (_, None) => Turn::Never,
        (LocalModel::Small, Some(_)) => Turn::Last("loaded on this node, with a small context"),
        (LocalModel::Unwell, Some(_)) => Turn::Last("loaded on this node, whose engine is unwell"),
        // While it loads, a replica elsewhere is sooner.
        (LocalModel::Expected, Some(_)) => Turn::Last("about to be loaded on this node"),
        (_, Some(_)) if is_shedding => Turn::Last("loaded on this node, which sheds work"),
        (LocalModel::Late | LocalModel::Busy, Some(true)) => Turn::Second("no other node starts at once"),
        (LocalModel::Loaded, Some(true)) => Turn::First("loaded on this node"),
        // Not urgent: a coordinator, which sees all machines, decides.
        (_, Some(false)) => Turn::Last("loaded on this node, and no other node has capacity"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks(class: Class, here: LocalModel, shed_level: ShedLevel, avoid: &[IngressTarget]) -> Vec<Attempt> {
        let at = |number, rtt_us| Reachable { number, rtt_us };
        let three = [at(1, 9_000), at(2, 300), at(3, 100)];
        attempts(class, here, shed_level, &Fallback::of(class), &three, avoid)
    }

    fn places(
        class: Class,
        here: LocalModel,
        shed_level: ShedLevel,
        avoid: &[IngressTarget],
    ) -> Vec<IngressTarget> {
        let order = asks(class, here, shed_level, avoid).into_iter();
        order.map(|ask| ask.target).collect()
    }

    /// Its name, the model, levels, targets that refused, and the order for each class.
    type Row<'a> = (&'a str, LocalModel, &'a [ShedLevel], &'a [IngressTarget], [&'a [IngressTarget]; 3]);

    #[test]
    fn target_order_matches_the_documented_table() {
        use IngressTarget::{Coordinator, Here as Engine};
        use LocalModel::{Absent, Busy, Expected, Late, Loaded, Small, Unwell};
        let cluster = vec![Coordinator(2), Coordinator(3), Coordinator(1)];
        let here_first = [&[Engine], &cluster[..]].concat();
        let here_last = [&cluster[..], &[Engine]].concat();
        let here_second = [&here_last[..], &cluster[..]].concat();
        let (well, shedding) = (&ShedLevel::ALL[..1], &ShedLevel::ALL[1..]);
        // What a machine goes through reaches this decision as a level, a refusal, or a model that is gone.
        let rows: [Row<'_>; 13] = [
            ("well", Loaded, well, &[], [&here_first, &here_first, &here_last]),
            ("full", Loaded, &ShedLevel::ALL, &[Engine], [&here_last; 3]),
            ("slowed down", Late, well, &[], [&here_second, &here_second, &here_last]),
            ("slowed down and pressured", Late, shedding, &[], [&here_second, &here_last, &here_last]),
            ("busy", Busy, well, &[], [&here_second, &here_second, &here_last]),
            ("pressured", Loaded, shedding, &[], [&here_first, &here_last, &here_last]),
            ("asleep soon", Loaded, shedding, &[], [&here_first, &here_last, &here_last]),
            ("drained", Loaded, well, &[], [&here_first, &here_first, &here_last]),
            ("drained, and gone", Absent, well, &[], [&cluster; 3]),
            ("small context", Small, &ShedLevel::ALL, &[], [&here_last; 3]),
            ("unwell", Unwell, &ShedLevel::ALL, &[], [&here_last; 3]),
            ("loads", Expected, &ShedLevel::ALL, &[], [&here_last; 3]),
            ("without", Absent, &ShedLevel::ALL, &[], [&cluster; 3]),
        ];
        for (row, here, shed_levels, refused, wanted) in rows {
            for (shed_level, (class, wanted)) in shed_levels.iter().flat_map(|shed_level| {
                let cells = Class::ALL.into_iter().zip(wanted);
                cells.map(move |cell| (*shed_level, cell))
            }) {
                let found = places(class, here, shed_level, refused);
                assert_eq!(found, *wanted, "{row}: {class}, {shed_level}");
                let alone = attempts(class, here, shed_level, &Fallback::of(class), &[], refused);
                let is_there = usize::from(here != Absent);
                assert_eq!(alone.len(), is_there, "{row}: {class}");
            }
        }
    }

    #[test]
    fn an_ill_engine_is_avoided_but_for_trials_its_conversations_and_a_list_without_others() {
        let (usual, only_local) = (Fallback::of(Class::Interactive), "local".parse().unwrap());
        let silent = Symptom::Silent { kill_in_s: 30 };
        for (symptom, wants_trial, list, cached, expected) in [
            (Symptom::Failing, false, &usual, 9000, Some(LocalModel::Unwell)),
            (Symptom::Failing, true, &usual, 0, None),
            (Symptom::Failing, false, &only_local, 0, None),
            (silent, false, &usual, 500, Some(LocalModel::Unwell)),
            (silent, false, &usual, 9000, None),
            (Symptom::Slow { percent: 40 }, false, &usual, 0, Some(LocalModel::Busy)),
        ] {
            let illness = Illness { symptom, wants_trial };
            assert_eq!(under_illness(illness, list, cached), expected, "{illness:?}, {list}, {cached}");
        }
    }

    #[test]
    fn late_requests_offload_only_to_nodes_that_start_immediately() {
        let order = asks(Class::Interactive, LocalModel::Late, ShedLevel::Normal, &[]);
        let seeks: Vec<Seek> = order.iter().map(|ask| ask.seek).collect();
        assert_eq!(seeks, [&[Seek::Better; 3][..], &[Seek::Any; 4]].concat());
        for here in [LocalModel::Loaded, LocalModel::Expected, LocalModel::Absent] {
            for shed_level in ShedLevel::ALL {
                let order = asks(Class::Interactive, here, shed_level, &[]);
                assert!(order.iter().all(|ask| ask.seek == Seek::Any), "{order:?}");
            }
        }
    }

    #[test]
    fn failed_targets_are_retried_last() {
        use IngressTarget::{Coordinator, Here as Engine};
        let failed = [Engine, Coordinator(2)];
        assert_eq!(
            places(Class::Interactive, LocalModel::Loaded, ShedLevel::Normal, &failed),
            [Coordinator(3), Coordinator(1), Engine, Coordinator(2)]
        );
        let alone = attempts(
            Class::Interactive,
            LocalModel::Loaded,
            ShedLevel::Normal,
            &Fallback::of(Class::Interactive),
            &[],
            &[Engine],
        );
        assert_eq!(alone.len(), 1, "the engine here is all there is");
    }

    #[test]
    fn batch_follows_its_fallback_list() -> Result<(), String> {
        let at = [Reachable { number: 1, rtt_us: 0 }];
        let (here, cluster) = (IngressTarget::Here, IngressTarget::Coordinator(1));
        for (list, shed_level, wanted) in [
            ("local, rack", ShedLevel::Normal, vec![here, cluster]),
            ("local, rack", ShedLevel::Hold, vec![cluster, here]),
            ("rack, local", ShedLevel::Normal, vec![cluster, here]),
            ("rack, pause", ShedLevel::Normal, vec![cluster]),
        ] {
            let order = attempts(Class::Batch, LocalModel::Loaded, shed_level, &list.parse()?, &at, &[]);
            let order: Vec<IngressTarget> = order.into_iter().map(|ask| ask.target).collect();
            assert_eq!(order, wanted, "{list}, {shed_level}");
        }
        Ok(())
    }
}
