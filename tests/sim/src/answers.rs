//! Answers of one endpoint and their targets: drives the product's `FailoverStream`, as `common/dispatch` does in the product. A
//! coordinator's targets are nodes; those of a node's endpoint are its engine and the coordinators.

mod migration;
mod parking;

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, Class, Failure, NodeId, Request, Seek, ShedLevel};
use pomona_decide::dispatch::RequestKind;
use pomona_routing::{FailoverStream, Handover, Next};

use migration::Search;

/// Time limit for finding another target, in milliseconds, as in the product.
const FAILOVER_TIMEOUT_MS: u64 = 12_000;
const REPLACE_BATCH: u64 = 300_000;
/// Batch answers that may be migrating at once.
const MAX_MIGRATIONS: usize = 4;
/// Pause before all targets are asked again, as in `common/dispatch/src/hold.rs`.
const RETRY_DELAY_MS: u64 = 1_000;
const RETRY_BATCH: u64 = 5_000;

/// Where an answer stands.
enum Stage<P> {
    /// Requested from a target, at this time.
    Asked((P, Seek), u64),
    /// A target generates it.
    Revision(P),
    /// Has no target; the next search is due at this time.
    Unrouted(u64),
}

/// One answer for a client.
struct Answer<P> {
    request: Request,
    relay: Option<FailoverStream<P>>,
    asked: u64,
    /// Time of the request, or of its latest sign of progress.
    progressed: u64,
    stage: Stage<P>,
    /// When the target search began.
    since: u64,
    /// Whether a target called it too large.
    too_large: bool,
    /// Time to wait for a first target.
    hold: u64,
    /// Targets that refused since the last success or retry.
    refused: Vec<(P, Seek)>,
    moves: u32,
    /// The node that has granted it last.
    maker: Option<NodeId>,
    /// The current target keeps generating during this search.
    better: Option<Search<P>>,
    handover: Handover,
    /// Earliest next migration attempt.
    stays_until: u64,
}

/// Action for an answer, by the answer's number.
pub enum Effect<P> {
    Open(P, u64, Box<Request>),
    Cancel(P, u64),
    Deliver(u64, GenerationEvent),
    /// Final event, and the number of moves.
    End(u64, GenerationEvent, u32),
}

/// An endpoint's view of its targets.
pub trait Targets<P> {
    /// Targets to ask, the best first. Those in `avoid` have failed this answer.
    fn order(&self, request: &Request, avoid: &[P]) -> Vec<(P, Seek)>;
    /// Load-shedding level of a target.
    fn shed_level(&self, place: P) -> ShedLevel;
    /// Whether an answer's first token will be late at its current target.
    fn comes_late(&self, _number: u64) -> bool {
        false
    }
    /// Whether a target wants to hand over an answer that is not batch.
    fn offloads(&self, _place: P, _number: u64) -> bool {
        false
    }
    /// The node of a target whose engine is silent, and the time until its kill.
    fn silence(&self, place: P) -> Option<(NodeId, Duration)>;
    /// The request as a target gets it.
    fn prepare(&self, request: &Request, place: P, avoid: &[P]) -> Request;
    /// Best other target for a request that seeks a better one.
    fn better(&self, request: &Request, than: P) -> Option<P>;
    /// A target is asked.
    fn chosen(&self, _place: P, _request: &Request) {}
    /// A clearly faster target with a free slot for a job's line, and its node.
    fn faster(&self, _line: &Request, _than: P) -> Option<(P, NodeId)> {
        None
    }
    /// Time that a target has to grant or refuse a request, in milliseconds.
    fn grant(&self, seek: Seek) -> u64;
}

/// Times are in milliseconds.
pub struct Answers<P> {
    answers: BTreeMap<u64, Answer<P>>,
}

impl<P> Default for Answers<P> {
    fn default() -> Self {
        Self { answers: BTreeMap::new() }
    }
}

impl<P: Copy + Eq> Answer<P> {
    /// Remaining part of the request.
    fn rest(&self) -> &Request {
        self.relay.as_ref().map_or(&self.request, FailoverStream::rest)
    }

    /// Current target, granted or not.
    fn place(&self) -> Option<P> {
        match self.stage {
            Stage::Asked((at, _), _) | Stage::Revision(at) => Some(at),
            Stage::Unrouted(_) => None,
        }
    }

    /// Cancels it at every target.
    fn cancel(&self, number: u64) -> Vec<Effect<P>> {
        let better = self.better.map(|search| search.place);
        let cancel = |place| Effect::Cancel(place, number);
        self.place().into_iter().chain(better).map(cancel).collect()
    }

    /// Gives up on this target.
    fn leave(&mut self, number: u64, place: P, now: u64) -> Vec<Effect<P>> {
        if let Stage::Asked(ask, _) = self.stage {
            self.refused.push(ask);
        }
        self.stage = Stage::Unrouted(now);
        // It may have started, and only the grant was lost.
        vec![Effect::Cancel(place, number)]
    }

    /// Finds a target if it has none, or a better one if its target sheds load. Ends it on timeout.
    fn advance(
        &mut self,
        number: u64,
        places: &impl Targets<P>,
        asking: &mut usize,
        now: u64,
    ) -> Vec<Effect<P>> {
        let limit = ProgressTimeouts::default().of(self.request.class);
        if now >= self.progressed + limit.as_millis() as u64 {
            let mut effects = self.cancel(number);
            let limit_s = limit.as_secs();
            let failure = GenerationEvent::Failed(Failure::TimedOut { limit_s });
            effects.push(Effect::End(number, failure, self.moves));
            return effects;
        }
        let again = match self.stage {
            Stage::Unrouted(again) => again,
            Stage::Asked((place, seek), at) if now >= at + places.grant(seek) => {
                return self.leave(number, place, now);
            }
            Stage::Revision(place) => return self.look_for_better(number, place, places, asking, now),
            Stage::Asked(..) => return Vec::new(),
        };
        if now < again {
            return Vec::new();
        }
        let avoid = self.relay.as_ref().map_or(&[][..], FailoverStream::failed);
        let request = self.rest();
        let order = places.order(request, avoid);
        let best = order.into_iter().find(|ask| !self.refused.contains(ask));
        let class = request.class;
        let timeout = match (class, &self.relay) {
            (Class::Batch, Some(_)) => REPLACE_BATCH,
            (_, Some(_)) => FAILOVER_TIMEOUT_MS,
            (_, None) => self.hold,
        };
        match best {
            Some((place, seek)) => {
                let request = Box::new(Request { seek, ..places.prepare(request, place, avoid) });
                self.stage = Stage::Asked((place, seek), now);
                places.chosen(place, &request);
                vec![Effect::Open(place, number, request)]
            }
            None if now >= self.since + timeout => {
                let failure = if self.too_large {
                    Failure::ContextExceeded { tokens: 0, context: 0 }
                } else {
                    Failure::Overloaded { detail: "no free place".into(), retry_after_s: 5 }
                };
                vec![Effect::End(number, GenerationEvent::Failed(failure), self.moves)]
            }
            None => {
                // Ask all targets again.
                self.refused.clear();
                let pause = match class {
                    Class::Batch => RETRY_BATCH,
                    Class::Interactive | Class::Background => RETRY_DELAY_MS,
                };
                self.stage = Stage::Unrouted(now + pause.min(self.since + timeout - now));
                Vec::new()
            }
        }
    }
}

/// Whether these actions end an answer.
fn has_ended<P>(effects: &[Effect<P>]) -> bool {
    matches!(effects.last(), Some(Effect::End(..)))
}

impl<P: Copy + Eq> Answers<P> {
    pub fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    pub fn len(&self) -> usize {
        self.answers.len()
    }

    /// Current target of each answer.
    pub fn in_flight(&self) -> Vec<(P, RequestKind)> {
        let targets = |answer: &Answer<P>| {
            let kind = RequestKind::of(&answer.request);
            let places = answer.place().into_iter().chain(answer.better.map(|search| search.place));
            places.map(move |place| (place, kind))
        };
        self.answers.values().flat_map(targets).collect()
    }

    /// Whether no target has refused or failed an answer yet.
    pub fn is_first_try(&self, number: u64) -> bool {
        self.answers.get(&number).is_some_and(|answer| answer.relay.is_none() && answer.refused.is_empty())
    }

    /// The node that generates an answer now.
    pub fn maker(&self, number: u64) -> Option<NodeId> {
        let answer = self.answers.get(&number)?;
        answer.maker.filter(|_| matches!(answer.stage, Stage::Revision(_)))
    }

    /// Adds a request that waits up to `hold` for a first target.
    pub fn ask(&mut self, number: u64, request: Request, hold: u64, now: u64) {
        let answer = Answer {
            request,
            relay: None,
            asked: now,
            progressed: now,
            stage: Stage::Unrouted(now),
            since: now,
            too_large: false,
            hold,
            refused: Vec::new(),
            moves: 0,
            maker: None,
            better: None,
            handover: Handover::default(),
            stays_until: 0,
        };
        self.answers.insert(number, answer);
    }

    /// Answers that this target has granted but not started, with their request times.
    pub fn not_begun(&self, of: P) -> impl Iterator<Item = (u64, &Request, u64)> {
        let its = move |(_, one): &(&u64, &Answer<P>)| {
            one.relay.as_ref().is_some_and(FailoverStream::is_silent)
                && matches!(one.stage, Stage::Revision(at) if at == of)
        };
        let answers = self.answers.iter().filter(its);
        answers.map(|(number, one)| (*number, one.rest(), one.asked))
    }

    /// Remaining request of an answer.
    pub fn asked(&self, number: u64) -> Option<&Request> {
        self.answers.get(&number).map(Answer::rest)
    }

    /// Whether one node generated the whole answer.
    pub fn is_whole(&self, number: u64, accounting: &Accounting) -> bool {
        let relay = self.answers.get(&number).and_then(|one| one.relay.as_ref());
        relay.is_some_and(|relay| relay.is_whole(accounting))
    }

    pub fn drop_answer(&mut self, number: u64) -> Vec<Effect<P>> {
        let answer = self.answers.remove(&number);
        answer.map_or_else(Vec::new, |answer| answer.cancel(number))
    }

    pub fn tick(&mut self, places: &impl Targets<P>, now: u64) -> Vec<Effect<P>> {
        let mut effects = Vec::new();
        let mut asking = self
            .answers
            .values()
            .filter(|answer| answer.better.is_some() && answer.request.class == Class::Batch)
            .count();
        self.answers.retain(|number, answer| {
            let next = answer.advance(*number, places, &mut asking, now);
            let stays = !has_ended(&next);
            effects.extend(next);
            stays
        });
        effects
    }

    /// Advances one answer, for example a new one.
    pub fn advance_one(&mut self, number: u64, places: &impl Targets<P>, now: u64) -> Vec<Effect<P>> {
        let Some(answer) = self.answers.get_mut(&number) else {
            return Vec::new();
        };
        let effects = answer.advance(number, places, &mut MAX_MIGRATIONS.clone(), now);
        if has_ended(&effects) {
            self.answers.remove(&number);
        }
        effects
    }

    /// Moves the answers of a lost target elsewhere.
    pub fn lose(&mut self, place: P, now: u64) -> Vec<Effect<P>> {
        for answer in self.answers.values_mut() {
            if answer.better.take_if(|search| search.place == place).is_some() {
                answer.handover.on_refused();
            }
        }
        let of_it = |answer: &Answer<P>| matches!(answer.stage, Stage::Asked((at, _), _) | Stage::Revision(at) if at == place);
        let lost = self.answers.iter().filter(|(_, answer)| of_it(answer));
        let lost: Vec<u64> = lost.map(|(number, _)| *number).collect();
        lost.into_iter().flat_map(|number| self.lost(number, place, now)).collect()
    }

    fn lost(&mut self, number: u64, place: P, now: u64) -> Vec<Effect<P>> {
        let Some(answer) = self.answers.get_mut(&number) else {
            return Vec::new();
        };
        match (&answer.stage, &mut answer.relay) {
            (Stage::Revision(_), Some(relay)) => {
                let next = relay.on_lost();
                self.follow(number, next, now)
            }
            _ => answer.leave(number, place, now),
        }
    }

    /// Handles an event from a target; `node` generates the answer there.
    pub fn on_event(
        &mut self,
        place: P,
        node: NodeId,
        number: u64,
        event: GenerationEvent,
        now: u64,
    ) -> Vec<Effect<P>> {
        let Some(answer) = self.answers.get_mut(&number) else {
            return vec![Effect::Cancel(place, number)];
        };
        let mut effects = Vec::new();
        match answer.stage {
            Stage::Asked(ask, _) if ask.0 == place => {
                if let GenerationEvent::Failed(failure) = &event {
                    answer.too_large |= matches!(failure, Failure::ContextExceeded { .. });
                    answer.refused.push(ask);
                    answer.stage = Stage::Unrouted(now);
                    return Vec::new();
                }
                (answer.stage, answer.maker) = (Stage::Revision(place), Some(node));
                answer.refused.clear();
                match &mut answer.relay {
                    Some(relay) => relay.failed_over(place, node),
                    none => {
                        *none = Some(FailoverStream::new(answer.request.clone(), place, node));
                        // Name the granting node at once.
                        effects.push(Effect::Deliver(number, GenerationEvent::GrantedBy(node)));
                    }
                }
            }
            Stage::Revision(source) if source == place => {}
            Stage::Revision(source) if answer.better.is_some_and(|search| search.place == place) => {
                return answer.on_found(number, source, (node, &event), now);
            }
            _ => return vec![Effect::Cancel(place, number)],
        }
        let Some(relay) = &mut answer.relay else {
            return Vec::new();
        };
        relay.note_parking(&event);
        let next = relay.on_event(event);
        effects.extend(self.follow(number, next, now));
        effects
    }

    /// Does what the relay says.
    fn follow(&mut self, number: u64, next: Next, now: u64) -> Vec<Effect<P>> {
        let Some(answer) = self.answers.get_mut(&number) else {
            return Vec::new();
        };
        match next {
            Next::Wait => Vec::new(),
            Next::Pass(event) => {
                answer.progressed = now;
                vec![Effect::Deliver(number, event)]
            }
            Next::Last(event) => {
                let moves = answer.moves;
                let warm_up = answer.better.map(|search| Effect::Cancel(search.place, number));
                self.answers.remove(&number);
                warm_up.into_iter().chain([Effect::End(number, event, moves)]).collect()
            }
            Next::Move => {
                let from = match answer.stage {
                    Stage::Revision(place) => Some(place),
                    _ => None,
                };
                answer.stage = Stage::Unrouted(now);
                answer.since = now;
                answer.moves += 1;
                answer.handover = Handover::default();
                let search = answer.better.take().map(|search| search.place);
                let places = from.into_iter().chain(search);
                places.map(|place| Effect::Cancel(place, number)).collect()
            }
        }
    }
}
