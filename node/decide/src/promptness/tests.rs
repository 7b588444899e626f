//! Slowdowns of this machine, their causes, and nodes that are faster.

use pomona_common::request::PromptImage;
use proptest::prelude::*;

use super::*;

const CALM: Strain = Strain { is_warm: false, builds: false };
const WARM: Strain = Strain { is_warm: true, ..CALM };
const BUILDS: Strain = Strain { builds: true, ..CALM };
const BOTH: Strain = Strain { builds: true, ..WARM };
const ME: NodeId = NodeId::from_bits(1);
const MINI: NodeId = NodeId::from_bits(2);

fn at(second: u64) -> Duration {
    Duration::from_secs(second)
}

fn ask(tokens: u32) -> Request {
    let name: ModelName = "editor".parse().unwrap_or_else(|error| panic!("{error}"));
    Request { prompt: (0..tokens).collect(), ..Request::new(name) }
}

/// Steps in which a token takes so many milliseconds.
fn steps(promptness: &mut Promptness, count: usize, ms: f64, strain: Strain, now: Duration) {
    let step =
        PromptStep { model: ask(1).model, tokens: 512, context: 1024, took_us: (512.0 * ms * 1000.0) as u64 };
    says(promptness, strain, now);
    for _ in 0..count {
        promptness.note_step(&step, now);
    }
}

/// A machine that usually takes a millisecond for a token.
fn usual() -> Promptness {
    let mut promptness = Promptness::new(ME);
    steps(&mut promptness, MIN_STEP_SAMPLES, 1.0, CALM, at(0));
    promptness
}

/// What it says is so already.
fn says(promptness: &mut Promptness, strain: Strain, now: Duration) {
    (promptness.strain, promptness.read) = (strain, Some(now));
}

fn is_late(promptness: &mut Promptness, tokens: u32, strain: Strain, now: Duration) -> bool {
    says(promptness, strain, now);
    let slo = Slo::of(Class::Interactive);
    promptness.is_late((&ask(tokens), Duration::ZERO), &slo, now)
}

fn answer(promptness: &mut Promptness, request: &Request, by: NodeId, ms: f64, now: Duration) {
    let tokens = request.prompt.len() as u32;
    let accounting = Accounting {
        prompt_tokens: tokens,
        prefill_ms: f64::from(tokens) * ms,
        node: Some(by),
        ..Accounting::default()
    };
    promptness.note_answer(request, &accounting, now);
}

#[test]
fn prompts_stay_local_without_evidence_of_a_slowdown() {
    let mut promptness = usual();
    for strain in [CALM, WARM, BUILDS, BOTH] {
        assert!(!is_late(&mut promptness, 100_000, strain, at(1)), "{strain:?}");
    }
    let mut unknown = Promptness::new(ME);
    steps(&mut unknown, MIN_STEP_SAMPLES - 1, 1.0, CALM, at(0));
    steps(&mut unknown, 10, 2.0, WARM, at(1));
    assert!(!is_late(&mut unknown, 100_000, WARM, at(1)), "nobody knows what is usual");
}

#[test]
fn lateness_counts_only_the_delay_from_a_slowdown() {
    let mut promptness = usual();
    steps(&mut promptness, 1, 1.5, WARM, at(10));
    assert!(!is_late(&mut promptness, 1_441, WARM, at(11)), "it may have had company");
    steps(&mut promptness, 1, 1.5, WARM, at(10));
    // Of 800 ms it may take 720, which it does of 1,440 tokens.
    assert!(!is_late(&mut promptness, 1_440, WARM, at(11)));
    assert!(is_late(&mut promptness, 1_441, WARM, at(11)));
    assert!(!is_late(&mut promptness, 1_441, CALM, at(11)), "it has cooled down");
    assert!(is_late(&mut promptness, 1_441, WARM, at(10 + 299)));
    let cools = "warm is not yet slow, nor slow for ever";
    assert!(!is_late(&mut promptness, 1_441, WARM, at(10 + 300)), "{cools}");
    steps(&mut promptness, 2, 1.5, BUILDS, at(10));
    assert!(is_late(&mut promptness, 1_441, BUILDS, at(10 + 3500)), "as that of before did");
    assert!(!is_late(&mut promptness, 1_441, BUILDS, at(10 + 3600)));
    // Nothing is promised to batch, and more to helpers.
    says(&mut promptness, WARM, at(11));
    for (class, late) in [(Class::Batch, false), (Class::Background, false), (Class::Interactive, true)] {
        let found = promptness.is_late((&ask(2_000), Duration::ZERO), &Slo::of(class), at(11));
        assert_eq!(found, late, "{class}");
    }
}

#[test]
fn an_unexplained_slowdown_expires_soon() {
    let mut promptness = usual();
    // One step was beside something short.
    steps(&mut promptness, 4, 1.0, CALM, at(10));
    steps(&mut promptness, 2, 9.0, CALM, at(10));
    assert!(!is_late(&mut promptness, 10_000, CALM, at(11)));
    // Nor do few say anything after a pause.
    steps(&mut promptness, 3, 9.0, CALM, at(1_000));
    assert!(!is_late(&mut promptness, 10_000, CALM, at(1_001)));
    let mut promptness = usual();
    steps(&mut promptness, 4, 1.0, CALM, at(11));
    steps(&mut promptness, 4, 1.5, CALM, at(12));
    assert!(is_late(&mut promptness, 10_000, CALM, at(12 + 299)));
    assert!(!is_late(&mut promptness, 10_000, CALM, at(12 + 300)));
    // Nor does it become what is usual.
    steps(&mut promptness, 3 * MAX_STEP_SAMPLES / 4 - 5, 1.5, CALM, at(13));
    assert!(is_late(&mut promptness, 10_000, CALM, at(14)));
}

#[test]
fn three_slow_steps_of_four_without_a_cause_send_no_prompt_away() {
    let mut promptness = usual();
    for ms in [1.72, 1.03, 1.58, 1.78] {
        steps(&mut promptness, 1, ms, CALM, at(10));
    }
    assert!(!is_late(&mut promptness, 10_000, CALM, at(11)));
}

#[test]
fn combined_strains_are_at_least_as_slow_as_one() {
    let mut promptness = usual();
    steps(&mut promptness, 2, 1.5, WARM, at(10));
    assert!(is_late(&mut promptness, 1_441, BOTH, at(11)));
    assert!(!is_late(&mut promptness, 1_441, BUILDS, at(11)));
    steps(&mut promptness, 2, 2.0, BUILDS, at(12));
    assert!(is_late(&mut promptness, 721, BOTH, at(13)));
    steps(&mut promptness, 2, 1.8, BOTH, at(14));
    assert!(!is_late(&mut promptness, 721, BOTH, at(15)), "it is known");
}

#[test]
fn a_prompt_stays_unless_another_node_is_faster() {
    let mut promptness = usual();
    // Other prompts, that begin in other ways.
    let other = |class| Request { class, cache_salt: 7, ..ask(1000) };
    let asked = other(Class::Interactive);
    steps(&mut promptness, 2, 2.0, BUILDS, at(10));
    answer(&mut promptness, &asked, MINI, 2.5, at(10));
    assert!(is_late(&mut promptness, 2_000, BUILDS, at(11)), "one may have waited");
    answer(&mut promptness, &asked, MINI, 2.5, at(10));
    assert!(!is_late(&mut promptness, 2_000, BUILDS, at(11)));
    let later = at(10 + 4 * 3600);
    steps(&mut promptness, 2, 2.0, BUILDS, later);
    assert!(is_late(&mut promptness, 2_000, BUILDS, later), "it is tried again");
    for (by, class) in [(ME, Class::Interactive), (MINI, Class::Batch)] {
        let other = other(class);
        (0..4).for_each(|_| answer(&mut promptness, &other, by, 0.5, at(11)));
        assert!(!is_late(&mut promptness, 2_000, BUILDS, at(12)), "{class}");
    }
    (0..4).for_each(|_| answer(&mut promptness, &asked, MINI, 1.9, at(13)));
    assert!(is_late(&mut promptness, 2_000, BUILDS, at(14)));
}

#[test]
fn a_started_prefill_moves_only_if_its_remainder_is_slower() {
    let mut promptness = usual();
    steps(&mut promptness, 2, 2.0, WARM, at(10));
    let is_late = |promptness: &mut Promptness, waited| {
        let asked = ask(2_000);
        let asked = (&asked, Duration::from_millis(waited));
        says(promptness, WARM, at(11));
        promptness.is_late(asked, &Slo::of(Class::Interactive), at(11))
    };
    // Of four seconds two are left, which is what this machine would usually take.
    assert!(is_late(&mut promptness, 1_999));
    assert!(!is_late(&mut promptness, 2_000));
    let other = Request { cache_salt: 7, ..ask(1000) };
    (0..2).for_each(|_| answer(&mut promptness, &other, MINI, 0.5, at(10)));
    assert!(is_late(&mut promptness, 2_999));
    assert!(!is_late(&mut promptness, 3_000));
    assert!(!is_late(&mut promptness, u64::MAX));
}

#[test]
fn cached_tokens_cost_no_prefill() {
    let mut promptness = usual();
    steps(&mut promptness, 2, 2.0, WARM, at(10));
    answer(&mut promptness, &ask(1920), ME, 1.0, at(10));
    assert!(!is_late(&mut promptness, 2_000, WARM, at(11)), "80 tokens are new");
    assert!(!is_late(&mut promptness, 2_700, WARM, at(11)), "elsewhere all of them are");
    let other = Request { cache_salt: 7, ..ask(1000) };
    (0..2).for_each(|_| answer(&mut promptness, &other, MINI, 0.5, at(10)));
    assert!(is_late(&mut promptness, 2_700, WARM, at(11)), "by a mini that is so much faster");
    (0..4).for_each(|_| answer(&mut promptness, &ask(600), MINI, 1.0, at(12)));
    assert!(!is_late(&mut promptness, 2_700, WARM, at(13)));
    answer(&mut promptness, &ask(2_600), MINI, 1.0, at(14));
    assert!(is_late(&mut promptness, 2_700, WARM, at(15)), "it has most of them now");
}

#[test]
fn a_long_conversation_stays_with_its_cache() {
    let mut promptness = usual();
    steps(&mut promptness, 2, 2.0, WARM, at(10));
    assert!(is_late(&mut promptness, 50_000, WARM, at(11)), "without a cache");
    answer(&mut promptness, &ask(49_600), ME, 1.0, at(10));
    assert!(!is_late(&mut promptness, 50_000, WARM, at(11)));
}

#[test]
fn steps_just_before_a_strain_change_are_discarded() {
    let mut promptness = usual();
    // A build that is not told yet slows them down; it is told, and soon over, which is not told yet either.
    steps(&mut promptness, 4, 2.0, CALM, at(20));
    assert!(is_late(&mut promptness, 2_000, CALM, at(21)));
    says(&mut promptness, CALM, at(21));
    promptness.note_strain(BUILDS, at(31));
    steps(&mut promptness, 2, 2.0, BUILDS, at(32));
    steps(&mut promptness, 2, 1.0, BUILDS, at(50));
    promptness.note_strain(CALM, at(60));
    assert!(!is_late(&mut promptness, 2_000, CALM, at(61)));
    assert!(is_late(&mut promptness, 2_000, BUILDS, at(61)));
}

#[test]
fn a_hung_probe_moves_no_prompt() {
    let mut promptness = usual();
    steps(&mut promptness, 2, 2.0, BUILDS, at(10));
    let late = |promptness: &Promptness, second| {
        promptness.is_late((&ask(2_000), Duration::ZERO), &Slo::of(Class::Interactive), at(second))
    };
    assert!(late(&promptness, 39));
    assert!(!late(&promptness, 40));
}

#[test]
fn strain_follows_the_machine_report() {
    use pomona_common::unit::Reading;

    let mut machine = MachineReport::default();
    assert_eq!(Strain::of(&machine), CALM);
    machine.thermal = Reading::Measured(Thermal::Nominal);
    assert_eq!(Strain::of(&machine), CALM);
    machine.thermal = Reading::Measured(Thermal::Fair);
    assert_eq!(Strain::of(&machine), WARM);
    machine.conditions.activity.indexing = Reading::Measured(true);
    assert_eq!(Strain::of(&machine), BOTH);
}

proptest! {
    /// Whatever came before: a machine whose latest steps are as fast as ever keeps its prompts, and the memory is
    /// bounded.
    #[test]
    fn node_at_baseline_speed_is_never_late(
        seen in proptest::collection::vec((1u32..5000, 1u64..200_000, 0u64..u64::MAX, any::<bool>(), any::<bool>()), 0..200),
        tokens in 1u32..20_000,
    ) {
        let (mut promptness, mut now) = (Promptness::new(ME), Duration::ZERO);
        for (tokens, context, took_us, is_warm, builds) in seen {
            now += Duration::from_secs(7);
            let step = PromptStep { model: ask(1).model, tokens, context, took_us };
            promptness.note_strain(Strain { is_warm, builds }, now);
            promptness.note_step(&step, now);
        }
        steps(&mut promptness, MAX_STEP_SAMPLES, 0.001, CALM, now);
        prop_assert!(!is_late(&mut promptness, tokens, CALM, now));
        let here = promptness.here.values();
        prop_assert!(here.flat_map(|here| here.calm.values()).all(|calm| calm.len() <= MAX_STEP_SAMPLES));
    }
}

#[test]
fn a_prompt_is_a_sample_only_once_its_images_are_cached() {
    let mut request = Request::new("m".parse().unwrap());
    request.images.push(PromptImage { start: 10, end: 100, width: 320, height: 288, file: [0].into() });
    for (cached_tokens, expected) in [(99, None), (100, Some(1000))] {
        let accounting = Accounting { prompt_tokens: 1100, cached_tokens, ..Accounting::default() };
        assert_eq!(long_prompt(&request, &accounting), expected);
    }
}
