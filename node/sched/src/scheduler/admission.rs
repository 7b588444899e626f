//! Admits sequences to slots: by urgency of the class, then by caller and queue key, as far as slots and the KV budget
//! allow. An idle class with a batch window first collects requests; while it runs, new ones join at once.
//!
//! A sequence that waits for memory is overtaken only by those that fit beside it, so it gets its row at the latest when
//! the sequences that ran before it have ended. Batch rows beyond the base slots enter only while nothing more urgent
//! runs, and only into spare memory, which they give back when others need it.

use std::time::Duration;

use pomona_common::{BASE_BATCH_SLOTS, Class, ModelName};

use crate::caching::FollowUp;
use crate::kv_cache::{MIN_PREFIX_TOKENS, Placement, RowOwner, RowSize};
use crate::scheduler::Scheduler;
use crate::scheduler::prefixes::{shared_with_waiting, waits_for_prefix};
use crate::scheduler::sharing;
use crate::scheduler::slots::{self, SlotClaim};
use crate::sequence::{Phase, RESUMED_QUEUE_KEY, Sequence, SequenceId};

/// Longest wait of a long prompt for memory. The answer of another agent can hold it for many minutes.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(3600);
/// Checkpoints that a chat's turn usually takes: at its system prompt, its question and its last message.
const CHECKPOINTS_OF_TURN: u64 = 3;
/// Short unmarked sequences from which memory is kept for an editor. An agent and its side request get all of it.
const MIN_CROWD: usize = 2;
/// Tokens of that memory: an inline completion with its context.
const EDITOR_ROW_TOKENS: u32 = 4096;
/// Batch windows of a class that are kept until the next report.
const MAX_KEPT_WINDOWS: usize = 1024;

/// A sequence that got a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    pub id: SequenceId,
    /// Number of its tokens that come from the prefix cache.
    pub cached: u32,
    /// Time since it arrived, or last returned to the queue.
    pub waited: Duration,
}

/// What a sequence lacks to enter.
enum Shortage {
    Slot,
    Memory,
}

/// A sequence that gets a row once the `victims` are preempted.
struct Entry {
    id: SequenceId,
    size: RowSize,
    victims: Vec<SequenceId>,
}

/// What admission does with a waiting sequence.
enum Verdict {
    Enters(Entry),
    WaitsForMemory {
        size: RowSize,
        awaits_saves: bool,
    },
    /// The next one is tried.
    Skipped {
        keeps_claim: bool,
    },
    /// A limit for sequences with this claim, which does not block the others.
    NoSlotFor(SlotClaim),
    NoSlot,
}

pub(crate) fn admit(scheduler: &mut Scheduler, now: Duration) -> Vec<Admission> {
    let mut admitted = Vec::new();
    // The first sequence that waits for memory.
    let mut blocked = None;
    scheduler.saves.set_awaited(false, now);
    for class in Class::ALL {
        if !is_open(scheduler, class, now) {
            continue;
        }
        let before = admitted.len();
        // Admissions and preemptions change the queue, so this walks a copy.
        let mut queue = slots::queue(scheduler, class);
        let was_idle = scheduler.sequence_counts(Some(class), None).running == 0;
        let mut closed = Vec::new();
        let mut next = 0;
        while let Some(&id) = queue.get(next) {
            next += 1;
            if closed.contains(&SlotClaim::of_sequence(&scheduler.sequences[&id])) {
                continue;
            }
            match judge(scheduler, id, blocked, scheduler.reserve()) {
                Verdict::Enters(first) => {
                    let entry = fairest(scheduler, first, &queue[next..], blocked, scheduler.reserve());
                    if entry.id != id {
                        note_yield(scheduler, id);
                        // The sequence that gave way is judged again.
                        queue.retain(|other| *other != entry.id);
                        next -= 1;
                    }

                    let size = entry.size;
                    for victim in entry.victims {
                        preempt(scheduler, victim);
                    }
                    admitted.extend(enter(scheduler, entry.id, size, blocked, now));
                    if size.reserve > 0 {
                        // The engine takes the reserve before others can.
                        return admitted;
                    }
                }
                Verdict::WaitsForMemory { size, awaits_saves } => {
                    if awaits_saves {
                        scheduler.saves.set_awaited(true, now);
                    }
                    wait_for_memory(scheduler, id, size, now);
                    blocked.get_or_insert(id);
                }
                Verdict::Skipped { keeps_claim } => blocked = blocked.or(keeps_claim.then_some(id)),
                Verdict::NoSlotFor(claim) => closed.push(claim),
                Verdict::NoSlot => return admitted,
            }
        }
        if was_idle {
            count_batch(scheduler, class, &admitted[before..], now);
        }
    }
    admitted
}

/// Gives the slot of the `first` sequence to one `behind` it, if that can enter too and its caller has fewer.
fn fairest(
    scheduler: &Scheduler,
    first: Entry,
    behind: &[SequenceId],
    blocked: Option<SequenceId>,
    reserve: u64,
) -> Entry {
    let entry_of = |id| match judge(scheduler, id, blocked, reserve) {
        Verdict::Enters(entry) => Some(entry),
        _ => None,
    };
    sharing::rivals(scheduler, first.id, behind).into_iter().find_map(entry_of).unwrap_or(first)
}

fn note_yield(scheduler: &mut Scheduler, id: SequenceId) {
    if let Some(sequence) = scheduler.sequences.get_mut(&id) {
        sequence.has_yielded_memory = sequence.is_blocked;
    }
}

/// Counts the sequences that were admitted together to an idle class, and how long its window has held the first.
fn count_batch(scheduler: &mut Scheduler, class: Class, batch: &[Admission], now: Duration) {
    let arrivals = batch.iter().map(|admission| scheduler.sequences[&admission.id].arrived);
    let Some(first_arrival) = arrivals.min() else {
        return;
    };
    let stats = &mut scheduler.stats[class];
    stats.batches += 1;
    if scheduler.knobs.class(class).window_ms > 0 && stats.windows.len() < MAX_KEPT_WINDOWS {
        stats.windows.push(now.saturating_sub(first_arrival));
    }
}

/// The first sequence that [`admit`] would let in now, if the vision tower had a reserve of this size.
pub(super) fn first_to_enter(scheduler: &Scheduler, reserve: u64) -> Option<SequenceId> {
    let mut blocked = None;
    for class in Class::ALL {
        if !is_open(scheduler, class, scheduler.now) {
            continue;
        }
        let mut closed = Vec::new();
        let queue = slots::queue(scheduler, class);
        for (at, &id) in queue.iter().enumerate() {
            if closed.contains(&SlotClaim::of_sequence(&scheduler.sequences[&id])) {
                continue;
            }
            match judge(scheduler, id, blocked, reserve) {
                Verdict::Enters(first) => {
                    return Some(fairest(scheduler, first, &queue[at + 1..], blocked, reserve).id);
                }
                Verdict::WaitsForMemory { .. } => blocked = blocked.or(Some(id)),
                Verdict::Skipped { keeps_claim } => blocked = blocked.or(keeps_claim.then_some(id)),
                Verdict::NoSlotFor(claim) => closed.push(claim),
                Verdict::NoSlot => return None,
            }
        }
    }
    None
}

fn is_open(scheduler: &Scheduler, class: Class, now: Duration) -> bool {
    !scheduler.knobs.class(class).is_paused() && window_left(scheduler, class, now).is_none()
}

/// Judges a waiting sequence behind the first one that is `blocked` by memory, beside a reserve of this size.
fn judge(scheduler: &Scheduler, id: SequenceId, blocked: Option<SequenceId>, reserve: u64) -> Verdict {
    let sequence = &scheduler.sequences[&id];
    let (class, claim) = (sequence.class, SlotClaim::of_sequence(sequence));
    if slots::left_in_class(scheduler, claim) == 0 {
        return Verdict::NoSlotFor(claim);
    }
    if class == Class::Batch && waits_for_prefix(scheduler, id) {
        // It keeps its claim on memory meanwhile.
        let keeps_claim = sequence.is_blocked;
        return Verdict::Skipped { keeps_claim };
    }
    let Some(size) = row_size(scheduler, id, reserve) else {
        return Verdict::Skipped { keeps_claim: false };
    };
    if class == Class::Batch && slots::are_base_slots_taken(scheduler) && !is_spare(scheduler, size) {
        return Verdict::NoSlotFor(claim);
    }
    // It may overtake a blocked sequence only with memory that this one does not need.
    if blocked.is_some_and(|head| !fits_beside(scheduler, head, size, reserve)) {
        return Verdict::WaitsForMemory { size, awaits_saves: false };
    }
    if scheduler.waits_for_saves(id, size) {
        return Verdict::WaitsForMemory { size, awaits_saves: true };
    }
    match find_room(scheduler, sequence, size, reserve) {
        Ok(victims) => Verdict::Enters(Entry { id, size, victims }),
        Err(Shortage::Memory) => Verdict::WaitsForMemory { size, awaits_saves: false },
        Err(Shortage::Slot) if claim == SlotClaim::Unmarked => Verdict::NoSlotFor(claim),
        Err(Shortage::Slot) => Verdict::NoSlot,
    }
}

/// Whether a batch row beyond the base slots takes nothing from others. Its prefill would slow their answers down.
fn is_spare(scheduler: &Scheduler, size: RowSize) -> bool {
    let is_urgent = |sequence: &Sequence| sequence.class != Class::Batch && !sequence.caching.is_one_off();
    !scheduler.has_editor()
        && !scheduler.running().any(|(_, sequence)| is_urgent(sequence))
        && scheduler.cache.has_spare(size.bytes + size.copy_bytes(), scheduler.now)
}

/// When the window of a class ends, if it is open and its batch is not full yet.
pub(crate) fn window_left(scheduler: &Scheduler, class: Class, now: Duration) -> Option<Duration> {
    let paced = scheduler.paced_knobs();
    let knobs = paced.class(class);
    let queue = &scheduler.waiting[class];
    let (queue_key, id) = queue.first()?;
    if *queue_key == RESUMED_QUEUE_KEY {
        // It continues an answer.
        return None;
    }
    if knobs.is_paused() || knobs.window_ms == 0 || queue.len() as u32 >= knobs.max_slots {
        return None;
    }
    let first = &scheduler.sequences[id];
    // A sequence that ends with its prefill, such as an encoding, has no decode steps to share.
    if first.left <= 1 || batch_is_running(scheduler, class, &first.model) {
        return None;
    }
    // Queue keys are not arrival times.
    let arrived = queue.iter().map(|(_, id)| scheduler.sequences[id].arrived);
    let ends = arrived.min()? + Duration::from_millis(u64::from(knobs.window_ms));
    (ends > now).then_some(ends)
}

fn batch_is_running(scheduler: &Scheduler, class: Class, model: &ModelName) -> bool {
    scheduler.sequence_counts(Some(class), Some(model)).running > 0
}

/// Size of the row that a waiting sequence needs beside a reserve; `None` if it exceeds the usable context.
pub(super) fn row_size(scheduler: &Scheduler, id: SequenceId, reserve: u64) -> Option<RowSize> {
    let sequence = &scheduler.sequences[&id];
    let context = scheduler.usable_context(&sequence.model)?;
    let tokens = sequence.need().min(context);
    let reserve = reserve.max(sequence.reserve);
    let mut size = match sequence.stage {
        Some(stage) => RowSize::of_stage(stage.cost, tokens),
        None => scheduler.cache.size_for(&sequence.model, tokens, reserve),
    };
    size.reserve = sequence.reserve;
    (sequence.known() < context).then_some(size)
}

/// Sizes of the rows of running sequences that meet a condition.
pub(super) fn running_sizes(
    scheduler: &Scheduler,
    counts: impl Fn(SequenceId, &Sequence) -> bool,
) -> impl Iterator<Item = RowSize> {
    let counted = scheduler.running().filter(move |(id, one)| counts(**id, one));
    counted.filter_map(|(_, one)| Some(scheduler.cache.size_of(one.row?)))
}

/// Whether a row fits beside that of the blocked `head` and of all sequences that have overtaken it.
fn fits_beside(scheduler: &Scheduler, head: SequenceId, size: RowSize, reserve: u64) -> bool {
    let overtaking = running_sizes(scheduler, |_, one| one.overtook == Some(head));
    // Long rows that have grown since must not keep a short one out.
    let overtaking = overtaking.filter(|other| size.is_own || !other.is_own);
    let sizes = overtaking.chain(row_size(scheduler, head, reserve)).chain([size]);
    scheduler.cache.holds_beside(sizes.collect(), reserve)
}

/// The largest reserve that more urgent sequences have waited for and may still need. Batch that was preempted for it
/// would otherwise return between two images, and send them back to the queue.
fn promised_reserve(scheduler: &Scheduler, class: Class) -> u64 {
    let mut reserve = 0;
    for other in scheduler.sequences.values() {
        if other.class < class && other.has_images_left() && !scheduler.knobs.class(other.class).is_paused() {
            reserve = reserve.max(other.promised_reserve);
        }
    }
    reserve
}

/// Marks a sequence as blocked. A long prompt may then wait beyond the limit of its queue.
fn wait_for_memory(scheduler: &mut Scheduler, id: SequenceId, size: RowSize, now: Duration) {
    if let Some(sequence) = scheduler.sequences.get_mut(&id)
        && !sequence.is_blocked
    {
        sequence.is_blocked = true;
        if size.is_own {
            sequence.expires = sequence.expires.max(now + MAX_MEMORY_WAIT);
        }
    }
}

/// The less urgent sequences to preempt for a row of this size. They lose no token, and their KV stays cached as far as
/// memory allows.
fn find_room(
    scheduler: &Scheduler,
    sequence: &Sequence,
    size: RowSize,
    reserve: u64,
) -> Result<Vec<SequenceId>, Shortage> {
    let (class, claim) = (sequence.class, SlotClaim::of_sequence(sequence));
    let reserve = reserve.max(promised_reserve(scheduler, class));
    let mut candidates = preemption_order(scheduler, class);
    let mut victims = take_spare_rows(scheduler, sequence, size, &mut candidates);
    let editors_row = row_kept_for_editor(scheduler, sequence, size);
    // One more is preempted in each round, until there are both a slot and the memory.
    loop {
        let staying = running_sizes(scheduler, |id, _| !victims.contains(&id));
        let usage = staying.chain([size]).chain(editors_row).collect();
        let shortage = if slots::free_slots(scheduler, claim, victims.len() as u32) == 0 {
            Shortage::Slot
        } else if !scheduler.cache.holds_beside(usage, reserve) {
            Shortage::Memory
        } else {
            break;
        };
        victims.push(candidates.pop().ok_or(shortage)?);
    }
    Ok(victims)
}

/// The row that a crowd of short unmarked requests leaves to an editor, which cannot preempt them. Long rows always
/// leave a share of the budget.
fn row_kept_for_editor(scheduler: &Scheduler, sequence: &Sequence, size: RowSize) -> Option<RowSize> {
    if size.is_own || SlotClaim::of_sequence(sequence) != SlotClaim::Unmarked {
        return None;
    }

    let unmarked = running_sizes(scheduler, |_, other| SlotClaim::of_sequence(other) == SlotClaim::Unmarked);
    let short_rows = unmarked.filter(|size| !size.is_own).count();
    (short_rows >= MIN_CROWD).then(|| scheduler.cache.size_for(&sequence.model, EDITOR_ROW_TOKENS, 0))
}

/// Takes candidates for preemption from beyond the base slots, until a sequence's row evicts no protected one.
fn take_spare_rows(
    scheduler: &Scheduler,
    sequence: &Sequence,
    size: RowSize,
    candidates: &mut Vec<SequenceId>,
) -> Vec<SequenceId> {
    let has_spare_rows = |candidates: &[SequenceId]| candidates.len() > BASE_BATCH_SLOTS as usize;
    if !has_spare_rows(candidates) {
        return Vec::new();
    }

    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    // The row's checkpoints need memory too.
    let checkpoints =
        CHECKPOINTS_OF_TURN * scheduler.cache.cost(&sequence.model).checkpoint(sequence.known());
    let mut missing = scheduler.cache.shortfall(prompt, size.bytes + checkpoints, scheduler.now);

    let mut victims = Vec::new();
    while missing > 0
        && has_spare_rows(candidates)
        && let Some(victim) = candidates.pop()
    {
        let freed = scheduler.sequences[&victim].row.map_or(0, |row| scheduler.cache.size_of(row).bytes);
        missing = missing.saturating_sub(freed);
        victims.push(victim);
    }
    victims
}

/// Running sequences that may be preempted for `class`, the first to go last: only batch, and only for a more urgent
/// class. The latest admitted go first, because they have the least to lose.
fn preemption_order(scheduler: &Scheduler, class: Class) -> Vec<SequenceId> {
    if class == Class::Batch {
        return Vec::new();
    }
    let mut order: Vec<(u64, SequenceId)> = scheduler
        .sequences
        .iter()
        .filter(|(_, sequence)| sequence.class == Class::Batch && sequence.is_running())
        .map(|(id, sequence)| (sequence.admitted, *id))
        .collect();
    order.sort_unstable();
    order.into_iter().map(|(_, id)| id).collect()
}

/// Preempts the batch sequences beyond the slots of their class, the latest admitted ones.
pub(crate) fn give_back(scheduler: &mut Scheduler) {
    let slots = scheduler.knobs.batch.max_slots as usize;
    let order = preemption_order(scheduler, Class::Interactive);
    for id in order.into_iter().skip(slots) {
        preempt(scheduler, id);
    }
}

fn preempt(scheduler: &mut Scheduler, id: SequenceId) {
    // Without any slots, batch gives its memory back.
    scheduler.vacate(id, scheduler.knobs.batch.max_slots > 0);
    if let Some(sequence) = scheduler.sequences.get_mut(&id) {
        sequence.requeue(scheduler.now);
        scheduler.waiting[sequence.class].insert((sequence.queue_key, id));
    }
}

/// Sends a sequence back to the front of the queue, for another KV row.
pub(crate) fn readmit(scheduler: &mut Scheduler, id: SequenceId, keeps_row: bool) {
    scheduler.vacate(id, keeps_row);
    if let Some(sequence) = scheduler.sequences.get_mut(&id) {
        sequence.requeue_first(scheduler.now);
        scheduler.waiting[sequence.class].insert((sequence.queue_key, id));
    }
}

/// Moves a sequence from its queue into a slot, with a row that starts as its longest cached prefix.
fn enter(
    scheduler: &mut Scheduler,
    id: SequenceId,
    size: RowSize,
    blocked: Option<SequenceId>,
    now: Duration,
) -> Option<Admission> {
    let shared_with_waiting = shared_with_waiting(scheduler, id);
    let sequence = scheduler.sequences.get_mut(&id)?;
    let class = sequence.class;
    let cache = &mut scheduler.cache;
    scheduler.waiting[class].remove(&(sequence.queue_key, id));
    scheduler.turnover[class].left(now);
    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    let is_first = sequence.admitted == 0;
    let owner = RowOwner { class, is_editors: sequence.is_editors(), is_new: is_first, shared_with_waiting };
    let Placement { row, cached, branch } = match sequence.stage {
        Some(stage) => cache.place_stage(prompt, stage.cost, size, now),
        None => cache.place(prompt, size, &owner, now),
    };
    if is_first {
        sequence.keeps_row = match sequence.caching.follow_up {
            // Most batch work has no next turn, but it may share a prefix.
            FollowUp::Possible => class != Class::Batch || cached.max(branch) >= MIN_PREFIX_TOKENS,
            FollowUp::Certain => true,
            FollowUp::Never => false,
        };
    }
    let lengths = (sequence.known(), sequence.known() + sequence.left);
    // Steps end at checkpoints only where something may return to them.
    let needs_checkpoints = sequence.stage.is_none() && (sequence.keeps_row || size.is_own);
    sequence.cuts =
        if needs_checkpoints { cache.plan_cuts(row, lengths, prompt, branch) } else { Vec::new() };
    scheduler.admissions += 1;
    sequence.admitted = scheduler.admissions;
    sequence.row = Some(row);
    sequence.is_blocked = false;
    sequence.has_yielded_memory = false;
    sequence.ready_images = 0;
    sequence.promised_reserve = std::mem::take(&mut sequence.reserve);
    sequence.overtook = blocked.or(sequence.overtook);
    sequence.phase = Phase::Prefill { done: cached };
    let waited = now.saturating_sub(sequence.queued);
    Some(Admission { id, cached, waited })
}
