//! Admits waiting sequences, as far as slots and KV memory allow. A *slot* is room for one running sequence, and a
//! *row* is that sequence's contiguous KV buffer. Short rows share allocations; a *long* row has its own.
//!
//! Priority classes are served in order: interactive, background, batch. Within a class, queue order applies, adjusted
//! for fairness among clients. An idle class may first collect requests for a short time, its *batching window*. While
//! the class is running, new requests are admitted without that delay.
//!
//! The first sequence that waits for KV memory (*blocked*) gets a *reservation*: a later sequence may overtake it only
//! if both fit in memory together. The blocked sequence is therefore admitted at the latest when the sequences that
//! were running before it have ended.
//!
//! The batch class yields slots and memory to the other classes (`batch_room.rs`), and a list's further answers to
//! other requests (`surplus.rs`).

use std::time::Duration;

use pomona_common::{Class, ModelName};

use crate::caching::FollowUp;
use crate::kv_cache::{MIN_PREFIX_TOKENS, Placement, RowOwner, RowSize};
use crate::scheduler::Scheduler;
use crate::scheduler::slots::{self, SlotClass};
use crate::scheduler::{batch_room, prefixes, sharing, surplus};
use crate::sequence::{AwaitedPrefix, Phase, RESUMED_QUEUE_KEY, Sequence, SequenceId};

/// Queue timeout of a long prompt that waits for KV memory. A running generation can hold that memory for many minutes.
const MAX_MEMORY_WAIT: Duration = Duration::from_hours(1);
/// Once this many agent requests with short rows are running, further ones must leave KV memory free for an editor
/// request. Below this number, no memory is held back.
const MIN_CROWD: usize = 2;
/// KV capacity that is held back for an editor request, in tokens: enough for one code completion with its context.
const EDITOR_ROW_TOKENS: u32 = 4096;
/// Maximum number of batching-window durations stored per class between two calls of `Scheduler::take_stats`.
const MAX_KEPT_WINDOWS: usize = 1024;

/// A sequence that was admitted to a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    pub id: SequenceId,
    /// Number of the sequence's tokens that come from the prefix cache.
    pub cached: u32,
    /// Time since the sequence last entered the queue.
    pub waited: Duration,
}

/// The resource that a sequence lacks for admission.
enum Shortage {
    Slot,
    Memory,
}

/// A sequence that can be admitted once the `victims` are preempted.
struct Entry {
    id: SequenceId,
    size: RowSize,
    victims: Vec<SequenceId>,
}

/// The running surplus answers that give way to a sequence.
struct Yielding {
    /// The answer whose slot the sequence takes, because its class has no further one.
    replaced: Option<SequenceId>,
    others: Vec<SequenceId>,
}

/// What admission does with a waiting sequence.
enum Verdict {
    Enters(Entry),
    WaitsForMemory {
        size: RowSize,
        awaits_saves: bool,
    },
    /// If the sequence was waiting for memory before, it keeps its reservation.
    WaitsForPrefix {
        prefix: AwaitedPrefix,
        keeps_reservation: bool,
    },
    /// The sequence stays queued, and the next one is tried.
    Skipped,
    /// No slot is left for this kind of request. Other kinds may still be admitted.
    NoSlotFor(SlotClass),
    NoSlot,
}

pub(crate) fn admit(scheduler: &mut Scheduler, now: Duration) -> Vec<Admission> {
    let mut admitted = Vec::from_iter(scheduler.admit_prewarm(now));
    // The first sequence that waits for memory.
    let mut blocked = None;
    scheduler.saves.set_awaited(false, now);
    for class in Class::ALL {
        if !is_open(scheduler, class, now) {
            continue;
        }
        let before = admitted.len();
        // Admissions and preemptions change the queue, so iterate over a copy.
        let mut queue = surplus::queue(scheduler, class);
        let was_idle = scheduler.sequence_counts(Some(class), None).running == 0;
        let mut closed = Vec::new();
        let mut next = 0;
        while let Some(&id) = queue.get(next) {
            next += 1;
            if closed.contains(&SlotClass::of_sequence(&scheduler.sequences[&id])) {
                continue;
            }
            match judge(scheduler, id, blocked, scheduler.reserve()) {
                Verdict::Enters(first) => {
                    let entry = fairest(scheduler, first, &queue[next..], blocked, scheduler.reserve());
                    if entry.id != id {
                        note_yield(scheduler, id);
                        // Another client's sequence takes the slot, so evaluate `id` again in the next iteration.
                        queue.retain(|other| *other != entry.id);
                        next -= 1;
                    }

                    let size = entry.size;
                    for victim in entry.victims {
                        preempt(scheduler, victim);
                    }
                    admitted.extend(enter(scheduler, entry.id, size, blocked, now));
                    if size.reserve > 0 {
                        // This sequence needs memory for the vision encoder. Stop admitting, so that the engine can
                        // reserve that memory before other sequences take it.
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
                Verdict::WaitsForPrefix { prefix, keeps_reservation } => {
                    prefixes::await_prefix(scheduler, id, prefix, now);
                    blocked = blocked.or(keeps_reservation.then_some(id));
                }
                Verdict::Skipped => {}
                Verdict::NoSlotFor(slot_class) => closed.push(slot_class),
                Verdict::NoSlot => return admitted,
            }
        }
        if was_idle {
            count_batch(scheduler, class, &admitted[before..], now);
        }
    }
    admitted
}

/// Picks the sequence to admit, for fairness among clients. Prefers an admissible sequence from `behind` (the rest of
/// the queue) whose client has fewer running sequences than the client of `first`. Otherwise picks `first`.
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

/// Updates the statistics after an idle class has admitted `batch`: counts the batch and, if the class has a batching
/// window, records how long the earliest request waited.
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

/// The first sequence that [`admit`] would admit now, if `reserve` bytes were set aside for the vision encoder.
pub(super) fn first_to_enter(scheduler: &Scheduler, reserve: u64) -> Option<SequenceId> {
    let mut blocked = None;
    for class in Class::ALL {
        if !is_open(scheduler, class, scheduler.now) {
            continue;
        }
        let mut closed = Vec::new();
        let queue = surplus::queue(scheduler, class);
        for (at, &id) in queue.iter().enumerate() {
            if closed.contains(&SlotClass::of_sequence(&scheduler.sequences[&id])) {
                continue;
            }
            match judge(scheduler, id, blocked, reserve) {
                Verdict::Enters(first) => {
                    return Some(fairest(scheduler, first, &queue[at + 1..], blocked, reserve).id);
                }
                Verdict::WaitsForMemory { .. } => blocked = blocked.or(Some(id)),
                Verdict::WaitsForPrefix { keeps_reservation, .. } => {
                    blocked = blocked.or(keeps_reservation.then_some(id))
                }
                Verdict::Skipped => {}
                Verdict::NoSlotFor(slot_class) => closed.push(slot_class),
                Verdict::NoSlot => return None,
            }
        }
    }
    None
}

fn is_open(scheduler: &Scheduler, class: Class, now: Duration) -> bool {
    !scheduler.knobs.class(class).is_paused() && window_left(scheduler, class, now).is_none()
}

/// Decides whether a waiting sequence can be admitted. `blocked` is the first sequence ahead in the queue that waits
/// for memory. `reserve` is the number of bytes set aside for the vision encoder.
fn judge(scheduler: &Scheduler, id: SequenceId, blocked: Option<SequenceId>, reserve: u64) -> Verdict {
    let sequence = &scheduler.sequences[&id];
    let (class, slot_class) = (sequence.class, SlotClass::of_sequence(sequence));
    let is_surplus = surplus::is_surplus_answer(scheduler, id, sequence.claim);
    let mut others = if is_surplus { Vec::new() } else { surplus::running_answers(scheduler, class) };
    let is_full = slots::left_in_class(scheduler, slot_class) == 0;
    if is_full && others.is_empty() {
        return Verdict::NoSlotFor(slot_class);
    }
    if let Some(prefix) = prefixes::worth_awaiting(scheduler, id) {
        return Verdict::WaitsForPrefix { prefix, keeps_reservation: sequence.is_blocked };
    }
    if is_surplus && class != Class::Batch && surplus::has_prompts_ahead(scheduler, class) {
        return Verdict::Skipped;
    }
    let Some(size) = row_size(scheduler, id, reserve) else {
        return Verdict::Skipped;
    };
    let is_full = is_full || (class == Class::Batch && !batch_room::may_enter(scheduler, size));
    let yielding = Yielding { replaced: others.pop_if(|_| is_full), others };
    if is_full && yielding.replaced.is_none() {
        return Verdict::NoSlotFor(slot_class);
    }
    if class != Class::Batch && yielding.replaced.is_none() && surplus::would_evict(scheduler, id, size) {
        return Verdict::Skipped;
    }
    // A sequence may overtake the blocked sequence only if both fit in KV memory together.
    if blocked.is_some_and(|head| !fits_beside(scheduler, head, size, reserve)) {
        return Verdict::WaitsForMemory { size, awaits_saves: false };
    }
    if scheduler.waits_for_saves(id, size) {
        return Verdict::WaitsForMemory { size, awaits_saves: true };
    }
    match find_room(scheduler, (sequence, size), reserve, yielding) {
        Ok(victims) => Verdict::Enters(Entry { id, size, victims }),
        Err(Shortage::Memory) => Verdict::WaitsForMemory { size, awaits_saves: false },
        Err(Shortage::Slot) if slot_class == SlotClass::Unmarked => Verdict::NoSlotFor(slot_class),
        Err(Shortage::Slot) => Verdict::NoSlot,
    }
}

/// The time at which a class's batching window closes; `None` if admission need not wait for it.
pub(crate) fn window_left(scheduler: &Scheduler, class: Class, now: Duration) -> Option<Duration> {
    let paced = scheduler.paced_knobs();
    let knobs = paced.class(class);
    let queue = &scheduler.waiting[class];
    let (queue_key, id) = queue.first()?;
    if *queue_key == RESUMED_QUEUE_KEY {
        // A sequence that continues an earlier generation never waits for the batching window.
        return None;
    }
    if knobs.is_paused() || knobs.window_ms == 0 || queue.len() as u32 >= knobs.max_slots {
        return None;
    }
    let first = &scheduler.sequences[id];
    // A sequence that ends with its prefill, such as an embedding, has no decode steps to batch.
    if first.left <= 1 || batch_is_running(scheduler, class, &first.model) {
        return None;
    }
    // The queue is not strictly in arrival order, so search all of it for the earliest arrival.
    let arrived = queue.iter().map(|(_, id)| scheduler.sequences[id].arrived);
    let ends = arrived.min()? + Duration::from_millis(u64::from(knobs.window_ms));
    (ends > now).then_some(ends)
}

fn batch_is_running(scheduler: &Scheduler, class: Class, model: &ModelName) -> bool {
    scheduler.sequence_counts(Some(class), Some(model)).running > 0
}

/// Size of the KV row that a waiting sequence needs, with `reserve` bytes set aside for the vision encoder. `None` if
/// the sequence exceeds the usable context.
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

/// Sizes of the KV rows of the running sequences that pass the filter `counts`.
pub(super) fn running_sizes(
    scheduler: &Scheduler,
    counts: impl Fn(SequenceId, &Sequence) -> bool,
) -> impl Iterator<Item = RowSize> {
    let counted = scheduler.running().filter(move |(id, one)| counts(**id, one));
    counted.filter_map(|(_, one)| Some(scheduler.cache.size_of(one.row?)))
}

/// Whether KV memory can hold all of these at once: a new row of `size`, the row of the blocked sequence `head`, and
/// the rows of the running sequences that have already overtaken `head`.
fn fits_beside(scheduler: &Scheduler, head: SequenceId, size: RowSize, reserve: u64) -> bool {
    let overtaking = running_sizes(scheduler, |_, one| one.overtook == Some(head));
    // If the new row is short, ignore the long rows that overtook `head`. They may have grown since their admission,
    // and that growth must not block short requests.
    let overtaking = overtaking.filter(|other| size.is_own || !other.is_own);
    let sizes = overtaking.chain(row_size(scheduler, head, reserve)).chain([size]);
    scheduler.cache.holds_beside(sizes.collect(), reserve)
}

/// Bytes that `class` must leave free for the vision encoder: the largest amount granted to a more urgent sequence that
/// still has images to prefill. Otherwise preempted batch sequences would be readmitted between two images, take that
/// memory, and force the more urgent sequence back into the queue.
fn promised_reserve(scheduler: &Scheduler, class: Class) -> u64 {
    let mut reserve = 0;
    for other in scheduler.sequences.values() {
        if other.class < class && other.has_images_left() && !scheduler.knobs.class(other.class).is_paused() {
            reserve = reserve.max(other.promised_reserve);
        }
    }
    reserve
}

/// Marks a sequence as waiting for memory. A long prompt may then wait beyond its queue timeout.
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

/// Selects the batch sequences and surplus answers to preempt so that `sequence` gets a slot and a KV row of `size`.
/// Preempted sequences keep their generated tokens, and their KV stays cached as far as memory allows.
fn find_room(
    scheduler: &Scheduler,
    (sequence, size): (&Sequence, RowSize),
    reserve: u64,
    Yielding { replaced, mut others }: Yielding,
) -> Result<Vec<SequenceId>, Shortage> {
    let (class, slot_class) = (sequence.class, SlotClass::of_sequence(sequence));
    let reserve = reserve.max(promised_reserve(scheduler, class));
    let mut candidates = preemption_order(scheduler, class);
    let mut victims = batch_room::take_victims(scheduler, sequence, size, &mut candidates);
    victims.extend(replaced);
    surplus::take_victims(scheduler, (sequence, size), &mut others, &mut victims);
    let editors_row = row_reserved_for_editor(scheduler, sequence, size);
    // Add one victim per round, until both a slot and the memory are free.
    loop {
        let staying = running_sizes(scheduler, |id, _| !victims.contains(&id));
        let usage = staying.chain([size]).chain(editors_row).collect();
        let shortage = if slots::free_slots(scheduler, slot_class, victims.len() as u32) == 0 {
            Shortage::Slot
        } else if !scheduler.cache.holds_beside(usage, reserve) {
            Shortage::Memory
        } else {
            break;
        };
        victims.push(candidates.pop().or_else(|| others.pop()).ok_or(shortage)?);
    }
    Ok(victims)
}

/// Size of the KV row that `sequence` must leave free for a future editor request, if any. Applies to a short agent
/// request while several others are running, because an editor request cannot preempt agent requests. Long rows are
/// exempt, because they always leave part of the KV budget free.
fn row_reserved_for_editor(scheduler: &Scheduler, sequence: &Sequence, size: RowSize) -> Option<RowSize> {
    if size.is_own || SlotClass::of_sequence(sequence) != SlotClass::Unmarked {
        return None;
    }

    let unmarked = running_sizes(scheduler, |_, other| SlotClass::of_sequence(other) == SlotClass::Unmarked);
    let short_rows = unmarked.filter(|size| !size.is_own).count();
    (short_rows >= MIN_CROWD).then(|| scheduler.cache.size_for(&sequence.model, EDITOR_ROW_TOKENS, 0))
}

/// The running sequences that `class` may preempt, oldest admission first. Callers pop victims from the end, because
/// the newest have the least work to lose. Only batch sequences are preempted, and only by a more urgent class.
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

/// Preempts the most recently admitted batch sequences until the batch class is within its slot limit.
pub(crate) fn give_back(scheduler: &mut Scheduler) {
    let slots = scheduler.knobs.batch.max_slots as usize;
    let order = preemption_order(scheduler, Class::Interactive);
    for id in order.into_iter().skip(slots) {
        preempt(scheduler, id);
    }
}

fn preempt(scheduler: &mut Scheduler, id: SequenceId) {
    // Load shedding sets the batch slot limit to zero in order to reclaim memory. In that case, free the preempted
    // sequence's KV instead of caching it.
    scheduler.vacate(id, scheduler.knobs.batch.max_slots > 0);
    if let Some(sequence) = scheduler.sequences.get_mut(&id) {
        sequence.requeue(scheduler.now);
        scheduler.waiting[sequence.class].insert((sequence.queue_key, id));
    }
}

/// Requeues a running sequence at the front, so that it gets a new KV row. The old row is cached if `keeps_row` is set.
pub(crate) fn readmit(scheduler: &mut Scheduler, id: SequenceId, keeps_row: bool) {
    scheduler.vacate(id, keeps_row);
    if let Some(sequence) = scheduler.sequences.get_mut(&id) {
        sequence.requeue_first(scheduler.now);
        scheduler.waiting[sequence.class].insert((sequence.queue_key, id));
    }
}

/// Moves a sequence from its queue into a slot, with a KV row that starts with its longest cached prefix.
fn enter(
    scheduler: &mut Scheduler,
    id: SequenceId,
    size: RowSize,
    blocked: Option<SequenceId>,
    now: Duration,
) -> Option<Admission> {
    let shared_with_waiting = prefixes::shared_with_waiting(scheduler, id);
    let sequence = scheduler.sequences.get_mut(&id)?;
    let class = sequence.class;
    let cache = &mut scheduler.cache;
    scheduler.waiting[class].remove(&(sequence.queue_key, id));
    scheduler.turnover[class].left(now);
    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    let is_first = sequence.admitted == 0;
    let owner = RowOwner {
        class,
        is_editors: sequence.is_editors(),
        request: sequence.claim.request,
        is_new: is_first,
        shared_with_waiting,
    };
    let placement = match sequence.stage {
        Some(stage) => cache.place_stage(prompt, stage.cost, size, now),
        None => cache.place(prompt, size, &owner, now),
    };
    if is_first {
        sequence.keeps_row = match sequence.caching.follow_up {
            // Batch requests are rarely continued, so cache their KV only if they share a prefix with another prompt.
            FollowUp::Possible => {
                class != Class::Batch || placement.cached.max(placement.branch) >= MIN_PREFIX_TOKENS
            }
            FollowUp::Certain | FollowUp::Expected => true,
            FollowUp::Never => false,
        };
    }
    sequence.overtook = blocked.or(sequence.overtook);
    begin_prefill(scheduler, id, placement, now)
}

/// Lets a sequence run in the KV row that it was given.
pub(super) fn begin_prefill(
    scheduler: &mut Scheduler,
    id: SequenceId,
    Placement { row, cached, branch }: Placement,
    now: Duration,
) -> Option<Admission> {
    let (sequence, cache) = (scheduler.sequences.get_mut(&id)?, &scheduler.cache);
    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    let lengths = (sequence.known(), sequence.known() + sequence.left);
    // Each recurrent-state checkpoint forces a prefill chunk to end there, so plan checkpoints only if the KV may be
    // reused.
    let needs_checkpoints = sequence.stage.is_none() && (sequence.keeps_row || cache.size_of(row).is_own);
    sequence.cuts =
        if needs_checkpoints { cache.plan_cuts(row, lengths, prompt, branch) } else { Vec::new() };
    scheduler.admissions += 1;
    sequence.admitted = scheduler.admissions;
    sequence.row = Some(row);
    sequence.is_blocked = false;
    sequence.has_yielded_memory = false;
    sequence.ready_images = 0;
    sequence.promised_reserve = std::mem::take(&mut sequence.reserve);
    sequence.awaited = None;
    sequence.phase = Phase::Prefill { done: cached };
    let waited = now.saturating_sub(sequence.queued);
    Some(Admission { id, cached, waited })
}
