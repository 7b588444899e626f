//! Detects a wedged engine. Pure: it counts the supervisor's ticks, which stop while the machine sleeps or the node
//! itself is stopped, so that this time does not count.
//!
//! Three things are looked at: whether the engine's thread says anything at all (it answers a
//! request for its report), whether work that it has goes on (the progress counter), and,
//! when it has had nothing to do for long, whether it still makes a token (a *canary*; the resource
//! limit of mlx-lm #1672 wedges a thread that otherwise lives).

use std::time::Duration;

use pomona_common::{Class, ShedLevel};

/// Time for which a message stays unanswered before the engine counts as silent, unless its steps are that long.
const SILENCE: Duration = Duration::from_secs(8);
/// Ticks without a message. Commands are taken between two steps or slices of one. A slice takes some ten milliseconds;
/// an interactive step is not sliced, and takes seconds for a long prompt and a large model on a CPU, or on a machine
/// that swaps.
const MAX_SILENT_TICKS: u32 = 45;
/// The same while a model is being loaded: a part of it is read from disk in one go.
const MAX_SILENT_TICKS_LOADING: u32 = 120;
/// Ticks with work and without progress.
const MAX_STALLED_TICKS: u32 = 60;
/// Ticks without work before a canary is sent, and between two.
const CANARY_EVERY: u32 = 60;
/// Ticks within which a canary makes its token.
const CANARY_WITHIN: u32 = 45;
/// Ticks without work after which a laptop's engine is asked for its report less often, and the ticks between two then.
const QUIET_AFTER: u32 = 10;
const QUIET_REPORT_EVERY: u32 = 5;
/// Factor for these limits on CUDA. MLX compiles each kernel there at its first use on a machine: a quantised product
/// took 70 s on an H200's host, and a first prompt needs several.
const CUDA_FACTOR: u32 = 8;

/// Whether work of a class may stall in a healthy engine: batch that is paused or rests, and where memory is short
/// background work as well.
pub fn may_stand(class: Class, shed_level: ShedLevel, pace: u32, is_short: bool) -> bool {
    match class {
        Class::Interactive => false,
        Class::Background => is_short,
        Class::Batch => is_short || shed_level >= ShedLevel::Pause || pace == 0,
    }
}

/// What the supervisor knows at a tick.
#[derive(Debug, Clone, Copy, Default)]
pub struct EngineObservation {
    /// Sequences are with the engine.
    pub works: bool,
    /// A model is being loaded.
    pub loads: bool,
    /// A model is loaded that a canary can be sent to.
    pub can_sing: bool,
    /// A single canary after the last work is enough. Each reads all weights, which a laptop's battery pays for.
    pub checks_once: bool,
}

/// What is to be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Fine,
    /// Send a canary, and say so with [`Watchdog::sent`].
    SendCanary,
    /// Kill the engine: this is why.
    Wedged(String),
}

/// Watches one run of the engine.
#[derive(Debug, Default)]
pub struct Watchdog {
    compiles_kernels: bool,
    silent: u32,
    /// Ticks since the oldest message that it has not answered, outside loads.
    unanswered: Option<u32>,
    /// `None` until the engine reports it: without the counter it is not judged by it.
    progress: Option<u64>,
    stuck: u32,
    idle: u32,
    /// Like `idle`, but also ended by work between two ticks. Such work must not put off a canary: it may have failed.
    quiet: u32,
    /// Whether a canary was answered since the last work.
    is_checked: bool,
    /// The sequence of a canary that has not answered, and its age.
    canary: Option<(u64, u32)>,
}

impl Watchdog {
    /// The engine is ready on this back end.
    pub fn ready(&mut self, backend: &str) {
        self.compiles_kernels = backend == "cuda";
    }

    /// The engine said something.
    pub fn heard(&mut self) {
        (self.silent, self.unanswered) = (0, None);
    }

    /// The engine was asked for its report in this tick.
    pub fn asked(&mut self) {
        self.unanswered.get_or_insert(0);
    }

    /// The time until the kill, if the engine is silent. `longest_step` is what its measured speed lets a step take.
    pub fn kill_in(&self, longest_step: Duration) -> Option<Duration> {
        // The tick of the question counts too.
        let waited = Duration::from_secs(self.unanswered?.saturating_sub(1).into());
        let left = (self.factor() * MAX_SILENT_TICKS).saturating_sub(self.silent);
        (waited >= (self.factor() * SILENCE).max(2 * longest_step)).then(|| Duration::from_secs(left.into()))
    }

    fn factor(&self) -> u32 {
        if self.compiles_kernels { CUDA_FACTOR } else { 1 }
    }

    /// The engine has had work since the last tick, which may have ended already.
    pub fn worked(&mut self) {
        (self.quiet, self.is_checked) = (0, false);
    }

    /// Whether a laptop's engine is asked for its report in this tick. An idle one's report hardly changes.
    pub fn wants_laptops_report(&self) -> bool {
        self.quiet < QUIET_AFTER || self.quiet.is_multiple_of(QUIET_REPORT_EVERY)
    }

    /// The engine's progress counter.
    pub fn progress(&mut self, progress: u64) {
        if self.progress.replace(progress) != Some(progress) {
            self.stuck = 0;
        }
    }

    /// A canary was sent under this number.
    pub fn sent(&mut self, sequence: u64) {
        self.canary = Some((sequence, 0));
    }

    /// Whether this sequence is the canary.
    pub fn is_canary(&self, sequence: u64) -> bool {
        self.canary.is_some_and(|(canary, _)| canary == sequence)
    }

    /// Records that the canary request was answered.
    pub fn answered(&mut self) {
        self.canary = None;
        self.idle = 0;
        self.is_checked = true;
    }

    /// One second of the node's own time went by.
    pub fn tick(&mut self, seen: EngineObservation) -> Verdict {
        self.silent += 1;
        self.unanswered = self.unanswered.filter(|_| !seen.loads).map(|ticks| ticks + 1);
        // Not taken back when there is nothing to do: an engine that fails at every step ends its work.
        self.stuck += u32::from(seen.works && !seen.loads && self.progress.is_some());
        self.idle = if seen.works || seen.loads { 0 } else { self.idle + 1 };
        self.quiet = if self.idle == 0 { 0 } else { self.quiet + 1 };
        self.is_checked &= self.idle > 0;
        if let Some((_, age)) = &mut self.canary {
            *age += 1;
        }
        let factor = self.factor();
        let (max_stalled, canary_within) = (factor * MAX_STALLED_TICKS, factor * CANARY_WITHIN);
        let max_silent = factor * if seen.loads { MAX_SILENT_TICKS_LOADING } else { MAX_SILENT_TICKS };
        if self.silent > max_silent {
            return Verdict::Wedged(format!("it did not respond for {max_silent} s"));
        }
        if seen.loads {
            // Parts of a load and steps take turns.
            return Verdict::Fine;
        }
        if self.stuck > max_stalled {
            return Verdict::Wedged(format!("its work made no progress for {max_stalled} s"));
        }
        match self.canary {
            // Work that came after it is looked at above.
            Some((_, age)) if age > canary_within && !seen.works => {
                Verdict::Wedged(format!("it generated no token for {canary_within} s"))
            }
            None if seen.checks_once && self.is_checked => Verdict::Fine,
            None if seen.can_sing && self.idle >= CANARY_EVERY => Verdict::SendCanary,
            _ => Verdict::Fine,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const IDLE: EngineObservation =
        EngineObservation { works: false, loads: false, can_sing: true, checks_once: false };
    const WORKING: EngineObservation =
        EngineObservation { works: true, loads: false, can_sing: true, checks_once: false };

    /// The seconds after which an engine that answers nothing counts as silent, and those left until its kill.
    fn silence(seen: EngineObservation, first_question_s: u64, longest_step_s: u64) -> Option<(u64, u64)> {
        let mut watchdog = Watchdog::default();
        (0..u64::from(MAX_SILENT_TICKS)).find_map(|second| {
            if second >= first_question_s {
                watchdog.asked();
            }
            watchdog.tick(seen);
            let kill_in = watchdog.kill_in(Duration::from_secs(longest_step_s))?;

            watchdog.heard();
            assert_eq!(watchdog.kill_in(Duration::ZERO), None, "a message ends the silence");
            Some((second, kill_in.as_secs()))
        })
    }

    #[test]
    fn an_engine_is_silent_eight_seconds_after_a_question_unless_it_loads_or_has_long_steps() {
        assert_eq!(silence(WORKING, 0, 1), Some((8, 36)));
        assert_eq!(silence(IDLE, 4, 1), Some((12, 32)), "an idle laptop asks rarely");
        assert_eq!(silence(WORKING, 0, 12), Some((24, 20)), "a CPU");
        assert_eq!(silence(EngineObservation { loads: true, ..WORKING }, 0, 1), None);
    }

    /// Ticks until the verdict is not fine any more.
    fn ticks(
        watchdog: &mut Watchdog,
        seen: EngineObservation,
        mut before: impl FnMut(&mut Watchdog, u32),
    ) -> (u32, Verdict) {
        for tick in 1..10_000 {
            before(watchdog, tick);
            match watchdog.tick(seen) {
                Verdict::Fine => {}
                other => return (tick, other),
            }
        }
        (10_000, Verdict::Fine)
    }

    #[test]
    fn an_engine_on_cuda_has_time_to_compile_its_kernels() {
        for (backend, limit) in [("cuda", 360), ("metal", 45)] {
            let mut watchdog = Watchdog::default();
            watchdog.ready(backend);
            watchdog.progress(0);
            assert_eq!(ticks(&mut watchdog, WORKING, |_, _| {}).0, limit + 1, "{backend}");
        }
    }

    #[test]
    fn an_idle_laptop_checks_its_engine_once_after_each_work() {
        for (checks_once, expected) in [(true, 1), (false, 10)] {
            let mut watchdog = Watchdog::default();
            for _ in 0..2 {
                watchdog.tick(WORKING);
                let canaries = (0..10 * CANARY_EVERY).filter(|_| {
                    watchdog.heard();
                    let is_sent =
                        watchdog.tick(EngineObservation { checks_once, ..IDLE }) == Verdict::SendCanary;
                    if is_sent {
                        watchdog.answered();
                    }
                    is_sent
                });
                assert_eq!(canaries.count(), expected);
            }
        }
    }

    #[test]
    fn an_idle_laptops_engine_reports_less_often_until_it_works() {
        let mut watchdog = Watchdog::default();
        let reports = |watchdog: &mut Watchdog, seen, ticks| {
            let is_asked = |_: &u32| {
                watchdog.heard();
                watchdog.tick(seen);
                watchdog.wants_laptops_report()
            };
            (0..ticks).filter(is_asked).count()
        };
        assert_eq!(reports(&mut watchdog, WORKING, 30), 30);
        assert_eq!([10, 30].map(|ticks| reports(&mut watchdog, IDLE, ticks)), [10, 6]);

        watchdog.worked();
        assert_eq!(reports(&mut watchdog, IDLE, 10), 10);
    }

    #[test]
    fn a_silent_engine_is_wedged() {
        let (tick, verdict) = ticks(&mut Watchdog::default(), WORKING, |_, _| {});
        assert_eq!((tick, matches!(verdict, Verdict::Wedged(_))), (MAX_SILENT_TICKS + 1, true));
        let loading = EngineObservation { loads: true, ..WORKING };
        let (tick, _) = ticks(&mut Watchdog::default(), loading, |_, _| {});
        assert_eq!(tick, MAX_SILENT_TICKS_LOADING + 1, "a load may take longer");
    }

    #[test]
    fn an_engine_that_reports_without_steps_is_wedged() {
        let (tick, verdict) = ticks(&mut Watchdog::default(), WORKING, |watchdog, _| {
            watchdog.heard();
            watchdog.progress(7);
        });
        // The first tick saw the counter move.
        assert!(matches!(verdict, Verdict::Wedged(_)) && tick <= MAX_STALLED_TICKS + 2, "{tick} {verdict:?}");
    }

    #[test]
    fn an_idle_engine_must_answer_the_canary() {
        let mut watchdog = Watchdog::default();
        let (tick, verdict) = ticks(&mut watchdog, IDLE, |watchdog, _| watchdog.heard());
        assert_eq!((tick, verdict), (CANARY_EVERY, Verdict::SendCanary));
        watchdog.sent(5);
        assert!(watchdog.is_canary(5) && !watchdog.is_canary(4));
        watchdog.answered();
        let (tick, verdict) = ticks(&mut watchdog, IDLE, |watchdog, _| watchdog.heard());
        assert_eq!((tick, verdict), (CANARY_EVERY, Verdict::SendCanary));
        watchdog.sent(6);
        let (tick, verdict) = ticks(&mut watchdog, IDLE, |watchdog, _| watchdog.heard());
        assert_eq!((tick, matches!(verdict, Verdict::Wedged(_))), (CANARY_WITHIN + 1, true));
    }

    proptest! {
        /// Whatever it does, one that speaks and moves now and then is left alone.
        #[test]
        fn progressing_engine_is_never_wedged(
            works in proptest::collection::vec(any::<bool>(), 1..400),
            pause in 1..MAX_SILENT_TICKS,
        ) {
            let mut watchdog = Watchdog::default();
            for (tick, works) in (1u32..).zip(works) {
                if tick.is_multiple_of(pause) {
                    watchdog.heard();
                    watchdog.progress(u64::from(tick));
                    watchdog.answered();
                }
                match watchdog.tick(EngineObservation { works, loads: false, can_sing: true, checks_once: false }) {
                    Verdict::Wedged(why) => prop_assert!(false, "{why} at {tick}"),
                    Verdict::SendCanary => watchdog.sent(u64::from(tick)),
                    Verdict::Fine => {}
                }
            }
        }
    }

    #[test]
    fn work_that_waits_for_a_load_a_pause_or_memory_is_no_hang() {
        let (normal, pause) = (ShedLevel::Normal, ShedLevel::Pause);
        for (class, shed_level, pace, is_short, loads, is_wedged) in [
            (Class::Interactive, normal, 100, false, true, false),
            (Class::Batch, pause, 100, false, false, false),
            (Class::Batch, normal, 0, false, false, false),
            (Class::Batch, normal, 100, true, false, false),
            (Class::Background, normal, 100, true, false, false),
            (Class::Batch, normal, 5, false, false, true),
            (Class::Background, pause, 0, false, false, true),
            (Class::Interactive, pause, 0, true, false, true),
        ] {
            let works = !may_stand(class, shed_level, pace, is_short);
            let seen = EngineObservation { works, loads, ..EngineObservation::default() };

            let (_, verdict) = ticks(&mut Watchdog::default(), seen, |watchdog, _| {
                watchdog.heard();
                watchdog.progress(7);
            });
            assert_eq!(verdict != Verdict::Fine, is_wedged, "{class:?} {shed_level:?} {pace} {seen:?}");
        }
    }
}
