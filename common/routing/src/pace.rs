//! Orders nodes of one kind of machine by the time at which they would finish a request.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::time::Duration;

use pomona_common::request::stage::{MAX_STAGES, MIN_STAGES_SAVING};
use pomona_common::{Request, limits};

use crate::candidate::{Candidate, WORTH_WAITING};
use crate::rendezvous::Rendezvous;
use crate::work::Work;

/// Times within this factor of the best are equal: measurements differ by less, and chips by more.
const EQUAL_TIME_FACTOR: f64 = 1.25;
/// A conversation leaves its cache only to save this share of its time, and [`MIN_SAVING`].
pub(crate) const MIN_SAVED_SHARE: f64 = 0.25;
const MIN_SAVING: Duration = Duration::from_secs(2);
/// Assumed rate of an office's uplink, 20 Mbit/s.
const UPLINK_BYTES_PER_S: f64 = 2.5e6;

/// A candidate with the cached tokens that [speak for it](Candidate::warm_for).
pub(crate) type Entrant<'a> = (&'a Candidate, u32);

/// Time for a request's way to a rented Mac.
pub(crate) fn upload_time(request: &Request) -> Duration {
    let images: usize = request.images.iter().map(|image| image.file.len()).sum();
    let bytes = images + request.length() as usize * size_of::<u32>();
    Duration::from_secs_f64(bytes as f64 / UPLINK_BYTES_PER_S)
}

/// Whether a request would go to a rented Mac that does not have its conversation, instead of to the rack.
fn leaves_rack(candidate: &Candidate) -> bool {
    candidate.follows_rack && candidate.warm.own == 0
}

/// The time that the rack's Macs without people may save by prefilling a prompt together.
fn saving_of_stages(group: &[Entrant<'_>], work: Work) -> Duration {
    let idle = group.iter().map(|(candidate, _)| candidate).filter(|c| !c.follows_rack && c.rivals == 0);
    let prefills: Vec<_> =
        idle.filter_map(|c| Work { answer: 0, ..work }.time(&c.speed?, c.warm.tokens, 0)).collect();

    let alone = prefills.iter().min().copied().unwrap_or_default();
    let saving = alone - alone / prefills.len().clamp(1, MAX_STAGES) as u32;
    if saving >= MIN_STAGES_SAVING { saving } else { Duration::ZERO }
}

/// Orders candidates that are equally fit, best first, each with the reason.
pub(crate) fn by_finishing_time<'a>(
    group: &[Entrant<'a>],
    work: Work,
    rendezvous: Rendezvous,
    upload: Duration,
) -> Vec<(&'a Candidate, &'static str)> {
    let field = Field::of(group, work);
    let fastest = work.fastest(group.iter().filter_map(|(candidate, _)| candidate.speed));
    let has_rented = group.iter().any(|(candidate, _)| leaves_rack(candidate));
    let margin = if has_rented { MIN_SAVING.max(saving_of_stages(group, work)) } else { Duration::ZERO };
    let timed = |&(candidate, warm): &Entrant<'a>| {
        let warm = if field.ignores_prefix(candidate) { 0 } else { warm };
        // However busy its node is, a long conversation would have to be prefilled elsewhere.
        let cached = match candidate.warm.own {
            WORTH_WAITING.. => candidate.warm.tokens,
            _ => warm,
        };
        let time = work.least_time(candidate.speed, &fastest, cached, candidate.rivals);

        let way = if candidate.follows_rack { upload } else { Duration::ZERO };
        let margin = if leaves_rack(candidate) { margin } else { Duration::ZERO };
        (candidate, warm, time.saturating_add(way).saturating_add(margin))
    };
    let mut order: Vec<_> = group.iter().map(timed).collect();
    let earliest = order.iter().map(|(_, warm, time)| (*time, Reverse(*warm))).min();
    let (best, Reverse(warm_of_best)) = earliest.unwrap_or_default();
    let is_prefill_known = fastest.prefill_ns_per_token.is_some();
    let is_behind = |candidate: &Candidate, warm: u32, time: Duration| {
        let has_conversation = warm > warm_of_best && candidate.warm.own > 0;
        let saving = time.saturating_sub(best);
        if warm > warm_of_best && !is_prefill_known {
            false
        } else if has_conversation {
            saving >= MIN_SAVING && saving.as_secs_f64() >= MIN_SAVED_SHARE * time.as_secs_f64()
        } else {
            time.as_secs_f64() > EQUAL_TIME_FACTOR * best.as_secs_f64()
        }
    };
    order.sort_by_cached_key(|&(candidate, warm, time)| {
        (
            is_behind(candidate, warm, time).then_some(time),
            leaves_rack(candidate),
            Reverse(warm),
            // A Mac with people has fewer of a job's lines, which must not draw further people to it.
            candidate.load().saturating_mul(candidate.slowdown),
            candidate.context,
            !field.tries_out(candidate),
            rendezvous.key(candidate.node),
        )
    });
    let is_any_behind = order.iter().any(|&(candidate, warm, time)| is_behind(candidate, warm, time));
    let with_reason = |(candidate, warm, _): (&'a Candidate, u32, Duration)| {
        let reason = match warm {
            1.. => "it has the prefix cached",
            0 if field.tries_out(candidate) => "its speed is not measured yet",
            0 if is_any_behind => "earliest expected finish",
            0 => "least loaded replica",
        };
        (candidate, reason)
    };
    order.into_iter().map(with_reason).collect()
}

/// What is known of a group's speeds. An unknown node counts as the fastest, and so only ties with it. A system prompt
/// would break that tie the same way forever: for a slow node, or against a fast one that is never measured.
#[derive(Clone, Copy)]
struct Field {
    /// Whether some nodes report speeds, and others do not.
    is_mixed: bool,
    /// Whether the request may go to a node of unknown speed at little cost: it is short, and continues no conversation.
    is_trial: bool,
}

impl Field {
    fn of(group: &[Entrant<'_>], work: Work) -> Self {
        let any = |holds: fn(&Candidate) -> bool| group.iter().any(|(candidate, _)| holds(candidate));
        let is_mixed = any(|c| c.speed.is_some()) && any(|c| c.speed.is_none());
        // The first token belongs to the prefill, so it measures no decoding.
        let is_cheap = (work.prompt as usize) < limits::KV_TRANSFER_TOKENS && work.answer > 1;
        Self { is_mixed, is_trial: is_cheap && !any(|c| c.warm.own > 0) && (is_mixed || any(is_learning)) }
    }

    fn ignores_prefix(self, candidate: &Candidate) -> bool {
        let is_unknown = self.is_mixed && candidate.speed.is_none();
        candidate.warm.own == 0 && (self.is_trial || is_unknown)
    }

    fn tries_out(self, candidate: &Candidate) -> bool {
        self.is_trial && is_learning(candidate)
    }
}

/// Whether it would report a speed after one answer.
fn is_learning(candidate: &Candidate) -> bool {
    candidate.speed.is_some_and(|speed| speed.decode_ns_per_token.is_none())
}
