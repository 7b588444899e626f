//! The interference knobs: how much each class may disturb the others.

use serde::{Deserialize, Serialize};

use crate::policy::class::Class;
use crate::policy::shedding::{ShedLevel, Shedding};

/// Batch slots that a machine offers whatever else it does. Further, *overflow* slots use only idle capacity:
/// memory that no conversation holds, steps without more urgent rows, and mains power.
pub const GUARANTEED_BATCH_SLOTS: u32 = 10;
/// Unmarked requests that a machine takes as readily as any other. Further ones prefer another Mac, where their prompts
/// are read sooner, and evict no cached conversation.
pub const GUARANTEED_UNMARKED_SLOTS: u32 = 16;
/// Batch's default share of the time, with which people's answers keep about nine tenths of their speed.
pub const BATCH_STEP_SHARE: u32 = 10;

/// What batch keeps at [`ShedLevel::Tighten`]: a quarter of its guaranteed slots and of its turns, and at most its
/// default share of turns; a prefill chunk that takes a step about as long as one of decoding.
const TIGHT_DIVISOR: u32 = 4;
const TIGHT_PREFILL_CHUNK: u32 = 32;

/// Knobs of one class on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClassKnobs {
    /// Milliseconds that the first request may wait for a batch to form. Interactive has none.
    pub window_ms: u32,
    /// Sequences of this class that run at once, at most.
    pub max_slots: u32,
    /// Slots that no other class may take. Interactive's are for editors; see [`EngineKnobs::editor_slots`].
    pub reserved_slots: u32,
    /// Prompt tokens of this class in one step, at most. It bounds how long decoding rows of the
    /// same class wait for their next token.
    pub prefill_chunk: u32,
    /// While a more urgent class runs too: the device's time for this class, in percent of the time for that one. 0
    /// [pauses](Self::is_paused) the class; only shedding sets it, no configuration.
    pub step_share: u32,
}

impl ClassKnobs {
    fn knob(&mut self, name: &str) -> Option<&mut u32> {
        Some(match name {
            "window_ms" => &mut self.window_ms,
            "max_slots" => &mut self.max_slots,
            "reserved_slots" => &mut self.reserved_slots,
            "prefill_chunk" => &mut self.prefill_chunk,
            "step_share" => &mut self.step_share,
            _ => return None,
        })
    }

    /// Whether no sequence of the class is admitted or runs. They keep slots unless `max_slots` is 0.
    pub const fn is_paused(&self) -> bool {
        self.step_share == 0
    }
}

impl Default for ClassKnobs {
    fn default() -> Self {
        Self::of(Class::Batch)
    }
}

impl ClassKnobs {
    /// The defaults of a class. A window of 50 ms is what mlx-batch-server ships. Batch's 32 slots, and the 32 that
    /// editors leave, are one tile of Metal's quantised products, which takes hardly longer than ten rows do. A chunk
    /// of 128 tokens costs half as much a token as one of 32 on a CPU with OpenBLAS; its steps are sliced, so that
    /// urgent work does not wait.
    pub const fn of(class: Class) -> Self {
        match class {
            Class::Interactive => {
                Self { window_ms: 0, max_slots: 36, reserved_slots: 4, prefill_chunk: 256, step_share: 100 }
            }
            Class::Background => {
                Self { window_ms: 0, max_slots: 8, reserved_slots: 0, prefill_chunk: 128, step_share: 100 }
            }
            Class::Batch => Self {
                window_ms: 50,
                max_slots: 32,
                reserved_slots: 0,
                prefill_chunk: 128,
                step_share: BATCH_STEP_SHARE,
            },
        }
    }
}

/// Engine knobs that a cluster agrees on: how far classes may disturb each other. Each machine sets its own slots and
/// memory. Nodes start with their configuration, which the first agreed set replaces on all of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnobSet {
    /// Counts the sets of a cluster, from 1.
    pub version: u64,
    /// The value for [`EngineKnobs::slice_ms`].
    pub slice_ms: u32,
    pub interactive: ClassKnobs,
    pub background: ClassKnobs,
    pub batch: ClassKnobs,
}

impl Default for KnobSet {
    fn default() -> Self {
        Self::of(&EngineKnobs::default())
    }
}

impl KnobSet {
    /// That part of an engine's knobs.
    pub fn of(knobs: &EngineKnobs) -> Self {
        Self {
            version: knobs.version,
            slice_ms: knobs.slice_ms,
            interactive: knobs.interactive.clone(),
            background: knobs.background.clone(),
            batch: knobs.batch.clone(),
        }
    }

    /// Sets one knob by its name: `slice_ms`, or class and knob as in `batch.window_ms`.
    ///
    /// # Errors
    /// Unknown name; lists the valid ones.
    pub fn set(&mut self, name: &str, value: u32) -> Result<(), String> {
        let knob = match name.split_once('.') {
            None if name == "slice_ms" => Some(&mut self.slice_ms),
            Some(("interactive", knob)) => self.interactive.knob(knob),
            Some(("background", knob)) => self.background.knob(knob),
            Some(("batch", knob)) => self.batch.knob(knob),
            _ => None,
        };
        let knob = knob.ok_or_else(|| {
            format!(
                "no knob is called `{name}`: there are slice_ms, and window_ms, max_slots, reserved_slots, \
                 prefill_chunk and step_share of interactive, background and batch, as in batch.window_ms"
            )
        })?;
        *knob = value;
        Ok(())
    }

    /// Every knob with its value, by the names that [`Self::set`] takes.
    pub fn values(&self) -> Vec<(String, u32)> {
        let mut values = vec![("slice_ms".to_owned(), self.slice_ms)];
        for (class, knobs) in Class::ALL.into_iter().zip([&self.interactive, &self.background, &self.batch]) {
            let named = [
                ("window_ms", knobs.window_ms),
                ("max_slots", knobs.max_slots),
                ("reserved_slots", knobs.reserved_slots),
                ("prefill_chunk", knobs.prefill_chunk),
                ("step_share", knobs.step_share),
            ];
            values.extend(named.map(|(name, value)| (format!("{class}.{name}"), value)));
        }
        values
    }

    /// Every contradiction, in the user's terms.
    pub fn problems(&self) -> Vec<String> {
        let roomy = EngineKnobs { total_slots: 1024, ..EngineKnobs::default() };
        roomy.with(self).problems()
    }
}

/// All knobs of an engine, under one version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EngineKnobs {
    /// Version of this set; every request records the one that served it.
    pub version: u64,
    /// Sequences of all classes and models together, at most.
    pub total_slots: u32,
    /// Memory for KV caches of all models, in bytes.
    pub kv_budget_bytes: u64,
    /// Milliseconds after which a step without interactive rows checks for more urgent work. It bounds the wait of
    /// interactive requests.
    pub slice_ms: u32,
    pub interactive: ClassKnobs,
    pub background: ClassKnobs,
    pub batch: ClassKnobs,
}

impl Default for EngineKnobs {
    fn default() -> Self {
        Self {
            version: 0,
            total_slots: 68,
            kv_budget_bytes: 2 * 1024 * 1024 * 1024,
            slice_ms: 30,
            interactive: ClassKnobs::of(Class::Interactive),
            background: ClassKnobs::of(Class::Background),
            batch: ClassKnobs::of(Class::Batch),
        }
    }
}

impl EngineKnobs {
    /// The knobs of one class.
    pub const fn class(&self, class: Class) -> &ClassKnobs {
        match class {
            Class::Interactive => &self.interactive,
            Class::Background => &self.background,
            Class::Batch => &self.batch,
        }
    }

    /// The knobs of one class, to change.
    pub const fn class_mut(&mut self, class: Class) -> &mut ClassKnobs {
        match class {
            Class::Interactive => &mut self.interactive,
            Class::Background => &mut self.background,
            Class::Batch => &mut self.batch,
        }
    }

    /// These knobs with the cluster's set applied. Where a small machine has too few slots, reservations are reduced,
    /// of the least urgent class first.
    #[must_use]
    pub fn with(&self, set: &KnobSet) -> Self {
        let mut knobs = Self {
            version: set.version,
            slice_ms: set.slice_ms,
            interactive: set.interactive.clone(),
            background: set.background.clone(),
            batch: set.batch.clone(),
            ..self.clone()
        };
        // Leaves one unreserved slot.
        let mut left = knobs.total_slots.saturating_sub(1);
        for class in Class::ALL {
            let of_class = knobs.class_mut(class);
            of_class.reserved_slots = of_class.reserved_slots.min(left);
            left -= of_class.reserved_slots;
        }
        knobs
    }

    /// Slots that unmarked requests leave to editors: the reserved ones, but at most half of the class's.
    pub fn editor_slots(&self) -> u32 {
        self.interactive.reserved_slots.min(self.interactive.max_slots.min(self.total_slots) / 2)
    }

    /// The value that a knob such as `batch.max_slots` really has, if `total_slots` keeps it below its own.
    pub fn capped_value(&self, name: &str) -> Option<u32> {
        let class = Class::ALL.into_iter().find(|class| name == format!("{class}.max_slots"))?;
        let others = Class::ALL.into_iter().filter(|other| *other != class);
        let reserved: u32 = others.map(|other| self.class(other).reserved_slots).sum();
        let open = self.total_slots.saturating_sub(reserved);

        (open < self.class(class).max_slots).then_some(open)
    }

    /// The knobs with at most [`GUARANTEED_BATCH_SLOTS`] for batch.
    #[must_use]
    pub fn without_overflow_slots(&self) -> Self {
        let mut knobs = self.clone();
        knobs.batch.max_slots = knobs.batch.max_slots.min(GUARANTEED_BATCH_SLOTS);
        knobs.batch.reserved_slots = knobs.batch.reserved_slots.min(GUARANTEED_BATCH_SLOTS);
        knobs
    }

    /// These knobs while the node sheds batch work.
    #[must_use]
    pub fn shed(&self, shedding: Shedding) -> Self {
        if shedding.shed_level == ShedLevel::Normal {
            return self.clone();
        }

        let mut knobs = self.without_overflow_slots();
        let batch = &mut knobs.batch;
        if shedding.shed_level == ShedLevel::Tighten {
            batch.max_slots = (batch.max_slots / TIGHT_DIVISOR).max(1);
            batch.reserved_slots = batch.reserved_slots.min(batch.max_slots);
            batch.prefill_chunk = batch.prefill_chunk.min(TIGHT_PREFILL_CHUNK);
            batch.step_share = batch.step_share.div_ceil(TIGHT_DIVISOR).min(BATCH_STEP_SHARE);
        }
        if shedding.shed_level >= ShedLevel::Pause {
            batch.step_share = 0;
            batch.reserved_slots = 0;
            if shedding.frees_memory {
                batch.max_slots = 0;
            }
        }
        knobs
    }

    /// The knobs at a pace of `percent`. Below 100 batch has that share of its guaranteed slots, rounded up, so
    /// that the machine stays cool. At 0 batch is paused and none is admitted.
    #[must_use]
    pub fn paced(&self, percent: u32) -> Self {
        if percent >= 100 {
            return self.clone();
        }

        let mut knobs = self.without_overflow_slots();
        let slots = &mut knobs.batch.max_slots;
        *slots = (*slots * percent).div_ceil(100);
        knobs.batch.reserved_slots = knobs.batch.reserved_slots.min(knobs.batch.max_slots);
        knobs
    }

    /// Knobs for admission: [paced](Self::paced), and only interactive work while the system is short of memory.
    #[must_use]
    pub fn entered(&self, percent: u32, is_short: bool) -> Self {
        let mut knobs = self.paced(percent);
        if is_short {
            for knobs in [&mut knobs.background, &mut knobs.batch] {
                (knobs.max_slots, knobs.reserved_slots) = (0, 0);
            }
        }
        knobs
    }

    /// Every contradiction in these knobs, in the user's terms; empty when they are sound.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for class in Class::ALL {
            let knobs = self.class(class);
            let mut check = |sound: bool, text: &str| {
                if !sound {
                    problems.push(format!("{class}: {text}"));
                }
            };
            check(knobs.max_slots >= 1, "max_slots must be at least 1");
            check(knobs.reserved_slots <= knobs.max_slots, "reserved_slots exceeds max_slots");
            check((1..=65_536).contains(&knobs.prefill_chunk), "prefill_chunk must be 1 to 65536");
            check((1..=100).contains(&knobs.step_share), "step_share must be 1 to 100 percent");
            check(knobs.window_ms <= 10_000, "window_ms must be at most 10000");
        }
        if self.interactive.window_ms != 0 {
            problems
                .push("interactive: window_ms must be 0, because interactive requests are never delayed for batching".into());
        }
        if !(1..=1000).contains(&self.slice_ms) {
            problems.push("slice_ms must be 1 to 1000".into());
        }
        let reserved: u32 = Class::ALL.iter().map(|c| self.class(*c).reserved_slots).sum();
        if !(1..=1024).contains(&self.total_slots) {
            problems.push("total_slots must be 1 to 1024".into());
        } else if reserved >= self.total_slots && reserved > 0 {
            problems.push(format!(
                "reserved_slots of all classes ({reserved}) leave none of total_slots ({}) for the others",
                self.total_slots
            ));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_knobs_are_valid() {
        assert_eq!(EngineKnobs::default().problems(), Vec::<String>::new());
    }

    #[test]
    fn knob_set_overrides_class_limits_within_machine_slots() -> Result<(), String> {
        let small = EngineKnobs { total_slots: 6, kv_budget_bytes: 7, ..EngineKnobs::default() };
        let mut set = KnobSet::of(&EngineKnobs::default());
        set.version = 3;
        for (name, value) in [
            ("slice_ms", 20),
            ("batch.window_ms", 200),
            ("interactive.reserved_slots", 5),
            ("batch.reserved_slots", 5),
        ] {
            set.set(name, value)?;
        }
        assert_eq!(set.problems(), Vec::<String>::new());
        let knobs = small.with(&set);
        assert_eq!((knobs.version, knobs.slice_ms, knobs.batch.window_ms), (3, 20, 200));
        assert_eq!((knobs.total_slots, knobs.kv_budget_bytes), (6, 7));
        assert_eq!((knobs.interactive.reserved_slots, knobs.batch.reserved_slots), (5, 0));
        assert!(knobs.problems().is_empty());
        assert!(set.set("batch.windows", 1).is_err_and(|why| why.contains("window_ms")));
        set.set("interactive.window_ms", 80)?;
        assert_eq!(set.problems().len(), 1);
        Ok(())
    }

    #[test]
    fn shedding_affects_only_batch_and_grows_with_level() {
        let knobs = EngineKnobs::default();
        for frees_memory in [false, true] {
            for shed_level in ShedLevel::ALL {
                let shed = knobs.shed(Shedding { shed_level, frees_memory });
                assert_eq!(shed.interactive, knobs.interactive);
                assert_eq!(shed.background, knobs.background);
                let slots = match shed_level {
                    ShedLevel::Normal => 32,
                    ShedLevel::Tighten => 2,
                    _ if frees_memory && shed_level >= ShedLevel::Pause => 0,
                    _ => 10,
                };
                assert_eq!(shed.batch.max_slots, slots, "{shed_level}");
                assert_eq!(shed.batch.is_paused(), shed_level >= ShedLevel::Pause, "{shed_level}");
            }
        }
    }

    #[test]
    fn tighten_gives_batch_fewer_slots_and_turns_but_never_pauses_it() {
        for (step_share, tight_share) in [(BATCH_STEP_SHARE, 3), (100, 10), (1, 1)] {
            let mut knobs = EngineKnobs::default();
            knobs.batch.step_share = step_share;

            let batch = knobs.shed(Shedding { shed_level: ShedLevel::Tighten, frees_memory: false }).batch;

            assert_eq!((batch.max_slots, batch.prefill_chunk, batch.step_share), (2, 32, tight_share));
        }
    }

    #[test]
    fn paced_machine_has_fewer_batch_slots() {
        let knobs = EngineKnobs::default();
        let slots = |percent| knobs.paced(percent).batch.max_slots;
        assert_eq!([0, 1, 10, 11, 99, 100, 900].map(slots), [0, 1, 1, 2, 10, 32, 32]);
        assert_eq!(knobs.paced(1).interactive, knobs.interactive);
        assert_eq!(knobs.paced(100), knobs);
    }

    #[test]
    fn all_knob_errors_are_reported_together() {
        let mut knobs = EngineKnobs::default();
        knobs.interactive.window_ms = 80;
        knobs.batch.step_share = 0;
        knobs.total_slots = 0;
        assert_eq!(knobs.problems().len(), 3);
    }

    #[test]
    fn editors_keep_the_reserved_slots_but_at_most_half() {
        let kept = |max_slots, total_slots| {
            let mut knobs = EngineKnobs { total_slots, ..EngineKnobs::default() };
            knobs.interactive.max_slots = max_slots;
            knobs.editor_slots()
        };
        assert_eq!([kept(20, 52), kept(4, 52), kept(1, 52), kept(20, 6)], [4, 2, 0, 3]);
    }

    #[test]
    fn only_slots_beyond_the_total_are_capped() {
        let mut knobs = EngineKnobs::default();
        let names = ["interactive.max_slots", "background.max_slots", "batch.max_slots", "batch.window_ms"];
        assert_eq!(names.map(|name| knobs.capped_value(name)), [None; 4]);

        knobs.total_slots = 16;
        assert_eq!(names.map(|name| knobs.capped_value(name)), [Some(16), None, Some(12), None]);
    }
}
