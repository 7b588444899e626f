//! Splits a model's layers among replicas by their speeds, and weighs the result against one machine.

use std::fmt;
use std::time::Duration;

use pomona_common::NodeId;
use pomona_common::machine::speed::{ModelSpeed, Staging};
use pomona_common::request::stage::{MAX_STAGES, MIN_STAGES_SAVING, SharedPrefill, Stage};

/// Fewest uncached tokens that are shared. Stages overlap only across chunks.
pub(super) const MIN_SHARED_TOKENS: u32 = 1024;
/// Cached share of a prompt from which no mode shares it. Stages start at the first token, so each of four would compute
/// more than the decoder lacks.
const MAX_CACHED_SHARE: f64 = 0.75;
/// Least share of the time whose saving is worth occupying further machines.
const MIN_SAVED_SHARE: f64 = 0.3;
/// A further stage has to cut the time to this share: it is one more machine that can fail.
const FURTHER_STAGE_SHARE: f64 = 0.95;
/// Prefill times within this factor count as equal, so that noise does not unbalance machines of one kind.
const EQUAL_SPEED_FACTOR: f64 = 1.15;
/// Tokens by which a stage lags behind the previous one.
const CHUNK_TOKENS: f64 = 512.0;
/// Payload of gigabit Ethernet.
const LINK_BYTES_PER_S: f64 = 110e6;
/// Grants, tickets, connections and the last block.
const OVERHEAD: Duration = Duration::from_secs(2);
/// Nodes open no port by default, so each stage waits for a direct connection before it takes the coordinator's relay.
const OVERHEAD_PER_STAGE: Duration = Duration::from_secs(1);
/// More than any model has. The figure comes from a peer.
const MAX_LAYERS: u32 = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagePrompt {
    pub tokens: u32,
    /// Tokens that the decoder restores without stages.
    pub cached: u32,
}

/// A replica that could compute a stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StageNode {
    pub node: NodeId,
    pub speed: ModelSpeed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagePlan {
    /// In the order of their layers. The last node decodes.
    pub stages: Vec<(NodeId, Stage)>,
    /// Expected time of the decoder's own prefill; zero if no speed is measured.
    pub alone: Duration,
    /// Expected time in stages.
    pub together: Duration,
    /// Cached tokens from which the decoder prefills the rest alone, because stages start at the first token.
    pub worth_below: u32,
}

/// Why one machine prefills a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unshared {
    Off,
    Unsuited,
    Short,
    DecoderUnfit,
    Unsupported,
    NoIdleReplica,
    Unmeasured,
    SmallSaving,
    NoMemory,
}

impl fmt::Display for Unshared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "shared prefills are off",
            Self::Unsuited => "the request is not of a kind that is shared",
            Self::Short => "too few tokens are uncached",
            Self::DecoderUnfit => "the node that answers is no idle rack machine",
            Self::Unsupported => "the engine cannot prefill this model in stages",
            Self::NoIdleReplica => "no other idle rack replica can take part",
            Self::Unmeasured => "no replica has measured its prefill yet",
            Self::SmallSaving => "it would save too little",
            Self::NoMemory => "the node that answers lacks memory for the prompt and its stage",
        })
    }
}

/// A replica with its time for all layers of the prompt.
#[derive(Debug, Clone, Copy)]
struct Timed {
    node: NodeId,
    seconds: f64,
}

/// Plans the prefill of a prompt that `decoder` answers, with the help of `idle` replicas.
///
/// # Errors
/// The reason for which the decoder prefills it alone.
pub fn plan_stages(
    mode: SharedPrefill,
    prompt: StagePrompt,
    decoder: &StageNode,
    idle: &[StageNode],
) -> Result<StagePlan, Unshared> {
    if mode == SharedPrefill::Off {
        return Err(Unshared::Off);
    }
    let tokens = prompt.tokens;
    if tokens.saturating_sub(prompt.cached) < MIN_SHARED_TOKENS {
        return Err(Unshared::Short);
    }
    let can_split = |staging: &Staging| (2..=MAX_LAYERS).contains(&staging.layers);
    let staging = decoder.speed.staging.filter(can_split);
    let staging = staging.ok_or(Unshared::Unsupported)?;
    let joins = |other: &&StageNode| {
        let is_alike = |theirs: Staging| (theirs.layout, theirs.layers) == (staging.layout, staging.layers);
        other.node != decoder.node && other.speed.staging.is_some_and(is_alike)
    };
    let helpers: Vec<&StageNode> = idle.iter().filter(joins).collect();
    if helpers.is_empty() {
        return Err(Unshared::NoIdleReplica);
    }
    // A replica that has not prefilled since its start counts as the slowest one that has.
    let speeds = helpers.iter().chain([&decoder]).map(|replica| replica.speed);
    let slowest = speeds.max_by_key(|speed| speed.prefill_time(0..tokens));
    let time = |replica: &StageNode, from: u32| {
        let own = replica.speed.prefill_time(from..tokens);
        own.or_else(|| slowest?.prefill_time(from..tokens))
    };
    let is_forced = mode == SharedPrefill::Always;
    let whole = time(decoder, 0).or(is_forced.then_some(Duration::ZERO));
    let last = Timed { node: decoder.node, seconds: whole.ok_or(Unshared::Unmeasured)?.as_secs_f64() };
    let timed = |helper: &&StageNode| {
        let seconds = time(helper, 0).unwrap_or_default().as_secs_f64();
        let is_equal = seconds.max(last.seconds) <= seconds.min(last.seconds) * EQUAL_SPEED_FACTOR;
        Timed { node: helper.node, seconds: if is_forced || is_equal { last.seconds } else { seconds } }
    };
    let helpers = helpers.iter().map(timed).collect();
    let (stages, together) = best_split(helpers, last, staging, tokens, is_forced);
    let alone = |cached| time(decoder, cached).unwrap_or_default();
    let is_worth = |cached: u32| {
        let is_mostly_cached = f64::from(cached) >= f64::from(tokens) * MAX_CACHED_SHARE;
        !is_mostly_cached && (is_forced || saves_enough(alone(cached), together))
    };
    if !is_worth(prompt.cached) {
        return Err(Unshared::SmallSaving);
    }
    Ok(StagePlan {
        stages,
        alone: alone(prompt.cached),
        together,
        worth_below: first_failing(prompt.cached, tokens - MIN_SHARED_TOKENS + 1, is_worth),
    })
}

fn saves_enough(alone: Duration, together: Duration) -> bool {
    let saving = alone.saturating_sub(together);
    saving >= MIN_STAGES_SAVING && saving >= alone.mul_f64(MIN_SAVED_SHARE)
}

/// Bisects for the first value after `holds` that fails a monotonic test; `fails` at the latest.
fn first_failing(mut holds: u32, mut fails: u32, test: impl Fn(u32) -> bool) -> u32 {
    while fails - holds > 1 {
        let middle = holds.midpoint(fails);
        if test(middle) {
            holds = middle;
        } else {
            fails = middle;
        }
    }
    fails
}

/// Adds helpers, the fastest first, as long as each one pays. There is at least one.
fn best_split(
    mut helpers: Vec<Timed>,
    decoder: Timed,
    staging: Staging,
    tokens: u32,
    takes_all: bool,
) -> (Vec<(NodeId, Stage)>, Duration) {
    helpers.sort_by(|a, b| a.seconds.total_cmp(&b.seconds).then(a.node.cmp(&b.node)));
    helpers.truncate(MAX_STAGES.min(staging.layers as usize) - 1);
    let mut best = (Vec::new(), f64::INFINITY);
    for count in 1..=helpers.len() {
        let pipeline = [&helpers[..count], &[decoder]].concat();
        let layers = layer_counts(&pipeline, staging.layers);
        let seconds = pipeline_seconds(&pipeline, &layers, staging, tokens);
        if takes_all || seconds < best.1 * FURTHER_STAGE_SHARE {
            best = (stages_of(&pipeline, &layers), seconds);
        }
    }
    (best.0, Duration::try_from_secs_f64(best.1).unwrap_or(Duration::MAX))
}

/// Gives each replica one layer, and each further layer to the one that would end first with it. Ties go to earlier
/// stages, because the decoder also imports all KV.
fn layer_counts(pipeline: &[Timed], layers: u32) -> Vec<u32> {
    let mut counts = vec![1; pipeline.len()];
    for _ in pipeline.len() as u32..layers {
        let end = |index: usize| f64::from(counts[index] + 1) * pipeline[index].seconds;
        let order = |a: &usize, b: &usize| end(*a).total_cmp(&end(*b)).then(counts[*a].cmp(&counts[*b]));
        if let Some(index) = (0..pipeline.len()).min_by(order) {
            counts[index] += 1;
        }
    }
    counts
}

/// The slowest stage sets the pace, unless the decoder's link does.
fn pipeline_seconds(pipeline: &[Timed], layers: &[u32], staging: Staging, tokens: u32) -> f64 {
    let share = |count: &u32| f64::from(*count) / f64::from(staging.layers);
    let stages = pipeline.iter().zip(layers);
    let slowest = stages.map(|(replica, count)| replica.seconds * share(count)).fold(0.0, f64::max);
    let tokens = f64::from(tokens);
    let computing = slowest * (1.0 + CHUNK_TOKENS * (pipeline.len() - 1) as f64 / tokens);
    let remote_share = 1.0 - layers.last().map_or(0.0, share);
    let received =
        staging.kv_bytes_per_token as f64 * remote_share + staging.activation_bytes_per_token as f64;
    let overhead = OVERHEAD + OVERHEAD_PER_STAGE * pipeline.len() as u32;
    computing.max(received * tokens / LINK_BYTES_PER_S) + overhead.as_secs_f64()
}

fn stages_of(pipeline: &[Timed], layers: &[u32]) -> Vec<(NodeId, Stage)> {
    let mut stages: Vec<(NodeId, Stage)> = Vec::new();
    for (replica, count) in pipeline.iter().zip(layers) {
        let previous = stages.last();
        let first_layer = previous.map_or(0, |(_, stage)| stage.end_layer);
        let stage =
            Stage { first_layer, end_layer: first_layer + count, upstream: previous.map(|(node, _)| *node) };
        stages.push((replica.node, stage));
    }
    stages
}
