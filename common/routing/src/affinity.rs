//! Remembers where prefixes of prompts were prefilled, so that the next turn of a conversation goes where its KV cache
//! is. This is a guess of one process: engines keep what they have room for. A wrong guess costs the prefill that any
//! other node would need.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use pomona_common::{NodeId, Request, limits};

/// Tokens per prefix hash. Longer than the system prompt that a chat template puts before everything, which all
/// conversations share.
const BLOCK_TOKENS: usize = 64;
/// Time for which a prefix is taken to stay cached: enough for a person's next question. Later, engines will have used
/// the room for others.
pub const PREFIX_TTL: Duration = Duration::from_secs(15 * 60);
/// Hashes in all, enough for 80 conversations of 100,000 tokens. Beyond it the older half is forgotten.
const MAX_HASHES: usize = 131_072;
/// Nodes per hash, the latest ones: a shared system prompt is soon everywhere.
const MAX_NODES_PER_HASH: usize = 4;
/// Number of different continuations from which a prefix counts as shared by many conversations. A single one has
/// fewer: one turn ends there, the next one goes on, and one may be asked again in other words.
const SHARED_PREFIX_BRANCHES: usize = 4;

/// One hash for every [`BLOCK_TOKENS`] tokens of a prompt, over all tokens so far. Prompts with a common hash begin
/// alike, for the same model, contents and salt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixHashes {
    hashes: Vec<u64>,
    /// Hash of what follows the last full block.
    end: u64,
}

impl PrefixHashes {
    pub fn of(request: &Request) -> Self {
        let mut hasher = DefaultHasher::new();
        request.model.hash(&mut hasher);
        request.digests.weights.hash(&mut hasher);
        request.cache_salt.hash(&mut hasher);
        let mut mark = |block: &[u32]| {
            block.hash(&mut hasher);
            hasher.finish()
        };
        // Encodings leave no cache, and a common query must not draw all parts of a list to one node.
        let cached: &[u32] = match request.task.encoding() {
            Some(_) => &[],
            None => &request.prompt,
        };
        let blocks = cached.chunks_exact(BLOCK_TOKENS);
        let rest = blocks.remainder();
        let hashes: Vec<u64> = blocks.map(&mut mark).collect();
        let end = mark(rest);
        Self { hashes, end }
    }
}

/// Tokens of a prompt that a node has in its cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrefixHit {
    /// Tokens from the beginning on.
    pub tokens: u32,
    /// Tokens after the beginning that many prompts share: only this conversation can use them.
    pub own: u32,
}

/// Nodes that had prompts with a hash.
#[derive(Debug, Default)]
struct PrefixRecord {
    nodes: Vec<(NodeId, Duration)>,
    /// Hashes that followed, at most [`SHARED_PREFIX_BRANCHES`].
    next: Vec<u64>,
}

impl PrefixRecord {
    fn last(&self) -> Duration {
        self.nodes.last().map_or(Duration::ZERO, |(_, at)| *at)
    }
}

/// See the module's documentation. Times are of one clock.
#[derive(Debug, Default)]
pub struct Affinity {
    seen: HashMap<u64, PrefixRecord>,
}

impl Affinity {
    /// The prefix of a prompt that each node has prefilled lately. Missing nodes have none.
    pub fn warm(&self, hashes: &PrefixHashes, now: Duration) -> BTreeMap<NodeId, PrefixHit> {
        let (mut warm, mut shared) = (BTreeMap::new(), 0);
        for (tokens, mark) in (BLOCK_TOKENS as u32..).step_by(BLOCK_TOKENS).zip(&hashes.hashes) {
            let Some(seen) = self.seen.get(mark) else {
                break;
            };
            if seen.next.len() >= SHARED_PREFIX_BRANCHES {
                shared = tokens;
            }
            let own = tokens - shared;
            let is_fresh = |(_, at): &&(NodeId, Duration)| now.saturating_sub(*at) < PREFIX_TTL;
            let fresh = seen.nodes.iter().filter(is_fresh);
            warm.extend(fresh.map(|(node, _)| (*node, PrefixHit { tokens, own })));
        }
        warm
    }

    /// Nodes from which `target` could fetch KV of a request, best first: the one that the request names, then those
    /// with the longest prefix, of equal ones the latest. A node with only as much as the target counts too, since the
    /// target may have been interrupted. Its engine fetches only what it lacks.
    pub fn kv_sources(
        &self,
        (request, hashes): (&Request, &PrefixHashes),
        target: Option<NodeId>,
        now: Duration,
    ) -> Vec<NodeId> {
        let warm = match request.has_long_context() {
            true => self.warm(hashes, now),
            false => BTreeMap::new(),
        };
        let at_target = target.and_then(|target| warm.get(&target));
        let least = at_target
            .map_or(0, |hit| hit.tokens as usize)
            .max(limits::KV_TRANSFER_TOKENS);
        let mut holders: Vec<(NodeId, usize)> = warm
            .into_iter()
            .map(|(node, hit)| (node, hit.tokens as usize))
            .filter(|(_, tokens)| *tokens >= least)
            .collect();
        holders.sort_by_key(|(node, tokens)| {
            let record = self.seen.get(&hashes.hashes[tokens / BLOCK_TOKENS - 1]);
            let recency = record.and_then(|record| record.nodes.iter().position(|(other, _)| other == node));
            Reverse((*tokens, recency))
        });
        let holders = holders.into_iter().map(|(node, _)| node);
        let sources = request.hints.kv_source.into_iter().chain(holders);
        sources.filter(|node| Some(*node) != target).collect()
    }

    /// A node has taken a prompt.
    pub fn note(&mut self, hashes: &PrefixHashes, node: NodeId, now: Duration) {
        let nexts = hashes.hashes.iter().skip(1).chain([&hashes.end]);
        for (mark, next) in hashes.hashes.iter().zip(nexts) {
            let seen = self.seen.entry(*mark).or_default();
            if now.saturating_sub(seen.last()) >= PREFIX_TTL {
                *seen = PrefixRecord::default();
            }
            if seen.next.len() < SHARED_PREFIX_BRANCHES && !seen.next.contains(next) {
                seen.next.push(*next);
            }
            let nodes = &mut seen.nodes;
            nodes.retain(|(other, _)| *other != node);
            if nodes.len() == MAX_NODES_PER_HASH {
                nodes.remove(0);
            }
            // Most hashes are of one conversation on one node.
            nodes.reserve_exact(1);
            nodes.push((node, now));
        }
        if self.seen.len() > MAX_HASHES {
            self.forget();
        }
    }

    fn forget(&mut self) {
        let mut times: Vec<Duration> = self.seen.values().map(PrefixRecord::last).collect();
        let (_, middle, _) = times.select_nth_unstable(MAX_HASHES / 2);
        let middle = *middle;
        self.seen.retain(|_, seen| seen.last() > middle);
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelName;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn ask(prompt: impl IntoIterator<Item = u32>) -> Request {
        let name: ModelName = "m".parse().unwrap_or_else(|_| unreachable!("a name"));
        Request {
            prompt: prompt.into_iter().collect(),
            ..Request::new(name)
        }
    }

    fn node(bits: u128) -> NodeId {
        NodeId::from_bits(bits)
    }

    #[test]
    fn encodings_have_no_affinity() {
        let inputs = vec![pomona_common::EncoderInput::single(200)];
        let hashes = PrefixHashes::of(&Request {
            task: pomona_common::Task::Encode(pomona_common::Encoding { inputs }.into()),
            ..ask(0..200)
        });
        let mut affinity = Affinity::default();
        affinity.note(&hashes, node(1), SECOND);
        assert!(affinity.warm(&hashes, SECOND).is_empty());
    }

    #[test]
    fn next_turn_hits_the_prefix_on_the_same_node() {
        let mut affinity = Affinity::default();
        let (one, other) = (node(1), node(2));
        let system = 0..100;
        affinity.note(
            &PrefixHashes::of(&ask(system.clone().chain(500..700))),
            one,
            SECOND,
        );
        affinity.note(
            &PrefixHashes::of(&ask(system.clone().chain(900..1200))),
            other,
            SECOND,
        );
        let next = PrefixHashes::of(&ask(system.clone().chain(500..900)));
        // 300 tokens are the same at one, and a hundred at the other: whole blocks of them count.
        let warm = affinity.warm(&next, 2 * SECOND);
        let all_own = |tokens| PrefixHit { tokens, own: tokens };
        assert_eq!(warm, BTreeMap::from([(one, all_own(256)), (other, all_own(64))]));
        assert!(
            affinity.warm(&next, SECOND + PREFIX_TTL).is_empty(),
            "after a while"
        );
        for foreign in [
            Request {
                cache_salt: 1,
                ..ask(system.chain(500..900))
            },
            ask(1..900),
            ask(0..63),
        ] {
            assert!(affinity.warm(&PrefixHashes::of(&foreign), SECOND).is_empty());
        }
    }

    /// A conversation of ever longer turns has its own beginning, prompts of one template do not.
    #[test]
    fn shared_prefix_creates_no_conversation_affinity() {
        let mut affinity = Affinity::default();
        let template = 0..640;
        for (i, turn) in (1..=9u32).enumerate() {
            let prompt = template.clone().chain(10_000..10_000 + 640 * turn);
            affinity.note(&PrefixHashes::of(&ask(prompt)), node(1), SECOND * i as u32);
        }
        let next = PrefixHashes::of(&ask(template.clone().chain(10_000..17_000)));
        let warm = |affinity: &Affinity| affinity.warm(&next, 9 * SECOND)[&node(1)];
        let whole = PrefixHit {
            tokens: 6400,
            own: 6400,
        };
        assert_eq!(warm(&affinity), whole);
        // Asked anew in other words, and gone on with for some turns, it still is one.
        for turn in 1..4 {
            let anew = template.clone().chain(10_000..12_000).chain(3..900 * turn);
            affinity.note(&PrefixHashes::of(&ask(anew)), node(1), 9 * SECOND);
        }
        assert_eq!(warm(&affinity), whole);
        for other in 2..5 {
            let document = template.clone().chain(other * 100_000..other * 100_000 + 900);
            affinity.note(&PrefixHashes::of(&ask(document)), node(2), 9 * SECOND);
        }
        let of_template = PrefixHit { tokens: 640, own: 0 };
        let of_both = affinity.warm(&next, 9 * SECOND);
        assert_eq!(of_both[&node(2)], of_template);
        assert_eq!(of_both[&node(1)], PrefixHit { own: 5760, ..whole });
        // Once expired, the prefix no longer counts as shared.
        let document = template.chain(900_000..900_900);
        affinity.note(
            &PrefixHashes::of(&ask(document)),
            node(3),
            9 * SECOND + PREFIX_TTL,
        );
        let later = affinity.warm(&next, 9 * SECOND + PREFIX_TTL);
        assert_eq!(
            later[&node(3)],
            PrefixHit {
                own: 640,
                ..of_template
            }
        );
    }

    /// Also where what comes after the template is shorter than a block.
    #[test]
    fn short_prompts_share_their_template_prefix() {
        let mut affinity = Affinity::default();
        let question = |i: u32| PrefixHashes::of(&ask((0..1280).chain([7000 + i, 1, 2])));
        for i in 0..9 {
            affinity.note(&question(i % 3), node(1), SECOND);
        }
        let own = |affinity: &Affinity| affinity.warm(&question(9), SECOND)[&node(1)].own;
        assert_eq!(own(&affinity), 1280, "three questions");
        affinity.note(&question(3), node(1), SECOND);
        assert_eq!(own(&affinity), 0);
    }

    #[test]
    fn conversations_differ_after_a_long_system_prompt() {
        let mut affinity = Affinity::default();
        let turn = |conversation: u32, tokens: u32| {
            let own = (0..tokens - 12_800).map(|token| token + conversation * 1_000_000);
            PrefixHashes::of(&ask((0..12_800).chain(own)))
        };
        affinity.note(&turn(1, 96_000), node(1), SECOND);
        affinity.note(&turn(2, 96_000), node(2), SECOND);
        let warm = affinity.warm(&turn(2, 100_000), SECOND);
        assert_eq!([1, 2].map(|bits| warm[&node(bits)].tokens), [12_800, 96_000]);
    }

    #[test]
    fn kv_sources_have_a_long_prefix_and_no_less_than_the_target() {
        let mut affinity = Affinity::default();
        for (bits, tokens) in [(1, 960), (2, 12_000), (4, 96_000), (3, 96_000)] {
            affinity.note(&PrefixHashes::of(&ask(0..tokens)), node(bits), SECOND);
        }
        let sources = |request: &Request, target: Option<u128>| -> Vec<u128> {
            let request = (request, &PrefixHashes::of(request));
            let sources = affinity.kv_sources(request, target.map(node), SECOND);
            sources.into_iter().map(NodeId::bits).collect()
        };
        let next = ask(0..100_000);
        assert_eq!(sources(&next, None), [3, 4, 2]);
        assert_eq!(sources(&next, Some(2)), [3, 4]);
        assert_eq!(sources(&next, Some(3)), [4]);
        let naming = |bits| Request {
            hints: pomona_common::Hints {
                kv_source: Some(node(bits)),
                ..pomona_common::Hints::default()
            },
            ..next.clone()
        };
        assert_eq!(sources(&naming(9), Some(3)), [9, 4]);
        assert_eq!(sources(&naming(3), Some(3)), [4]);
        let other_key = Request {
            cache_salt: 1,
            ..next.clone()
        };
        let scored = Request {
            task: pomona_common::Task::Score,
            ..next.clone()
        };
        for without_source in [other_key, scored, ask(0..1000)] {
            assert!(sources(&without_source, None).is_empty());
        }
    }

    #[test]
    fn the_oldest_hashes_are_evicted_at_the_limit() {
        const TOKENS: u32 = 1 << 18;
        let mut affinity = Affinity::default();
        let prompts = (MAX_HASHES * BLOCK_TOKENS) as u32 / TOKENS + 2;
        let prompt = |i: u32| PrefixHashes::of(&ask(i * TOKENS..(i + 1) * TOKENS));
        for i in 0..prompts {
            affinity.note(&prompt(i), node(u128::from(i % 7)), SECOND * i);
            assert!(affinity.seen.len() <= MAX_HASHES);
        }
        let longest_hit = |i: u32| {
            let warm = affinity.warm(&prompt(i), SECOND * prompts);
            warm.values().map(|warm| warm.tokens).max()
        };
        assert_eq!([0, prompts - 1].map(longest_hit), [None, Some(TOKENS)]);
        // A hash that all nodes have names only a few.
        let shared = PrefixHashes::of(&ask(0..64));
        for bits in 0..100 {
            affinity.note(&shared, node(bits), SECOND * prompts);
        }
        assert_eq!(affinity.warm(&shared, SECOND * prompts).len(), MAX_NODES_PER_HASH);
    }
}
