//! Remembers where prefixes of prompts were prefilled, so that the next turn of a conversation goes where its KV cache
//! is. This is a guess of one process: engines keep what they have room for. A wrong guess costs the prefill that any
//! other node would need.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use pomona_common::{Class, NodeId, Request, limits};

/// Tokens per prefix hash. Longer than the system prompt that a chat template puts before everything, which all
/// conversations share.
const BLOCK_TOKENS: usize = 64;
/// Time for which a prefix is taken to stay cached: enough for a person's next question. Later, engines will have used
/// the room for others.
pub const PREFIX_TTL: Duration = Duration::from_mins(15);
/// Time for which a prefix is taken to stay in a node's disk cache, as by that cache's default.
const STORED_PREFIX_TTL: Duration = Duration::from_hours(168);
/// No source of KV is guessed for a prompt of which a known one lacks at most this part: that is a usual next turn.
const USUAL_GROWTH_DIVISOR: usize = 10;
/// Hashes in all, enough for 80 conversations of 100,000 tokens. Beyond it the older half is forgotten.
const MAX_HASHES: usize = 131_072;
/// Nodes per hash, the latest ones: a shared system prompt is soon everywhere.
const MAX_NODES_PER_HASH: usize = 4;
/// Number of different continuations from which a prefix counts as shared by many conversations. A single one has
/// fewer: one turn ends there, the next one goes on, and one may be asked again in other words.
const SHARED_PREFIX_BRANCHES: usize = 4;

/// One hash for every [`BLOCK_TOKENS`] tokens of a prompt, over all tokens so far. Prompts with a common hash begin
/// alike, for the same model, contents and scope.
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
        request.cache_scope().number().hash(&mut hasher);
        let mut mark = |block: &[u32]| {
            block.hash(&mut hasher);
            hasher.finish()
        };
        // Encodings leave no cache, and a common query must not draw all parts of a list to one node.
        let cached: &[u32] = match request.task.encoding() {
            Some(_) => &[],
            None => &request.prompt,
        };
        let (blocks, rest) = cached.as_chunks::<BLOCK_TOKENS>();
        let hashes: Vec<u64> = blocks.iter().map(|block| mark(block)).collect();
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

/// What a coordinator knows of the nodes that may have a conversation's KV.
#[derive(Clone, Copy)]
pub struct Holders<'a> {
    /// Rack replicas in the conversation's [`Rendezvous`](crate::Rendezvous) order. The first one has served it, or has
    /// its standby copy.
    pub replicas: &'a [NodeId],
    pub is_live: &'a dyn Fn(NodeId) -> bool,
}

impl fmt::Debug for Holders<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.replicas).finish()
    }
}

/// Nodes that had prompts with a hash.
#[derive(Debug, Default)]
struct PrefixRecord {
    nodes: Vec<(NodeId, Duration)>,
    /// Hashes that followed, at most [`SHARED_PREFIX_BRANCHES`].
    next: Vec<u64>,
    /// Node with the latest standby copy.
    standby: Option<NodeId>,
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
        self.within(PREFIX_TTL, hashes, now)
    }

    /// The prefixes that count for routing. Batch waits only for those in memory; other classes also return to a disk.
    pub fn hits(&self, class: Class, hashes: &PrefixHashes, now: Duration) -> BTreeMap<NodeId, PrefixHit> {
        match class {
            Class::Batch => self.warm(hashes, now),
            Class::Interactive | Class::Background => self.within(STORED_PREFIX_TTL, hashes, now),
        }
    }

    /// The [`hits`](Self::hits) of a request. One that leaves a silent engine counts its standby copy too.
    pub fn hits_of(
        &self,
        request: &Request,
        hashes: &PrefixHashes,
        now: Duration,
    ) -> BTreeMap<NodeId, PrefixHit> {
        let mut hits = self.hits(request.class, hashes, now);
        if request.hints.prefill_within_ms.is_some()
            && let Some((node, tokens)) = self.standby(hashes)
        {
            let hit = hits.entry(node).or_default();
            (hit.tokens, hit.own) = (hit.tokens.max(tokens), hit.own.max(tokens));
        }
        hits
    }

    fn within(&self, ttl: Duration, hashes: &PrefixHashes, now: Duration) -> BTreeMap<NodeId, PrefixHit> {
        let (mut warm, mut shared) = (BTreeMap::new(), 0);
        for (tokens, mark) in (BLOCK_TOKENS as u32..).step_by(BLOCK_TOKENS).zip(&hashes.hashes) {
            let Some(seen) = self.seen.get(mark) else {
                break;
            };
            if seen.next.len() >= SHARED_PREFIX_BRANCHES {
                shared = tokens;
            }
            let own = tokens - shared;
            let is_fresh = |(_, at): &&(NodeId, Duration)| now.saturating_sub(*at) < ttl;
            let fresh = seen.nodes.iter().filter(is_fresh);
            warm.extend(fresh.map(|(node, _)| (*node, PrefixHit { tokens, own })));
        }
        warm
    }

    /// Nodes from which `target` could fetch KV of a request, best first: the one that the request names, then those
    /// with the longest prefix, of equal ones the latest. A recent node with only as much as the target counts too,
    /// since the target may have been interrupted. Its engine fetches only what it lacks.
    pub fn kv_sources(
        &self,
        (request, hashes): (&Request, &PrefixHashes),
        target: Option<NodeId>,
        now: Duration,
    ) -> Vec<NodeId> {
        let (_, known) = self.known_holders((request, hashes), target, |_| true, now);
        let known = known.into_iter().map(|(node, _)| node);
        let sources = request.hints.kv_source.into_iter().chain(known);
        sources.filter(|node| Some(*node) != target).collect()
    }

    /// As [`kv_sources`](Self::kv_sources), with the replicas as guesses if no live node is known to have most of the
    /// prompt. The guesses come first if they could save more: after a restart, the system prompt of another
    /// conversation must not hide this one. A known standby copy is always among them, as a target may have lost its KV.
    pub fn kv_sources_among(
        &self,
        (request, hashes): (&Request, &PrefixHashes),
        target: NodeId,
        holders: Holders<'_>,
        now: Duration,
    ) -> Vec<NodeId> {
        // A source sees the prompt, which an old hit justifies only at a rack machine.
        let is_rack = |node| holders.replicas.contains(&node);
        let (at_target, mut known) = self.known_holders((request, hashes), Some(target), is_rack, now);
        known.retain(|(node, _)| (holders.is_live)(*node));
        let longest = known.first().map_or(at_target, |(_, tokens)| *tokens);
        let prompt = request.prompt.len();
        let missing = prompt.saturating_sub(longest);
        // Batch has no standby copies, and most of its prompts are new.
        let is_guessed = request.class != Class::Batch
            && request.has_long_context()
            && missing >= limits::KV_TRANSFER_TOKENS.max(prompt / USUAL_GROWTH_DIVISOR);
        let standby = self.standby(hashes).map(|(node, _)| node).filter(|node| is_rack(*node));
        let replicas = holders.replicas.iter().copied().filter(|_| is_guessed);
        let guesses: Vec<NodeId> = standby.into_iter().chain(replicas).collect();
        let known: Vec<NodeId> = known.into_iter().map(|(node, _)| node).collect();
        let sources = if is_guessed && missing > longest - at_target {
            [guesses, known].concat()
        } else {
            [known, guesses].concat()
        };
        let sources = request.hints.kv_source.into_iter().chain(sources);
        sources.filter(|node| *node != target).collect()
    }

    /// The node whose standby copy has the longest prefix that is worth a transfer, and the tokens of that prefix.
    fn standby(&self, hashes: &PrefixHashes) -> Option<(NodeId, u32)> {
        let long = hashes.hashes.iter().enumerate().skip(limits::KV_TRANSFER_TOKENS / BLOCK_TOKENS - 1);
        long.rev().find_map(|(block, mark)| {
            Some((self.seen.get(mark)?.standby?, ((block + 1) * BLOCK_TOKENS) as u32))
        })
    }

    /// Tokens that the target has, and the nodes with no fewer that are worth asking, best first. A node without a
    /// recent hit counts only if it `may_be_old`.
    fn known_holders(
        &self,
        (request, hashes): (&Request, &PrefixHashes),
        target: Option<NodeId>,
        may_be_old: impl Fn(NodeId) -> bool,
        now: Duration,
    ) -> (usize, Vec<(NodeId, usize)>) {
        if !request.has_long_context() {
            return (0, Vec::new());
        }
        let (stored, warm) = (self.hits(request.class, hashes, now), self.warm(hashes, now));
        let at_target = target.and_then(|target| stored.get(&target));
        let at_target = at_target.map_or(0, |hit| hit.tokens as usize);
        // Only a recent node is worth asking without more than the target has.
        let least = |node: &NodeId| {
            if warm.get(node) == stored.get(node) {
                at_target.max(limits::KV_TRANSFER_TOKENS)
            } else {
                at_target + limits::KV_TRANSFER_TOKENS
            }
        };
        let mut holders: Vec<(NodeId, usize)> = stored
            .iter()
            .map(|(node, hit)| (*node, hit.tokens as usize))
            .filter(|(node, tokens)| *tokens >= least(node))
            .filter(|(node, _)| warm.contains_key(node) || may_be_old(*node))
            .collect();
        holders.sort_by_key(|(node, tokens)| {
            let record = self.seen.get(&hashes.hashes[tokens / BLOCK_TOKENS - 1]);
            let recency = record.and_then(|record| record.nodes.iter().position(|(other, _)| other == node));
            Reverse((*tokens, recency))
        });
        (at_target, holders)
    }

    /// A node has taken a prompt.
    pub fn note(&mut self, hashes: &PrefixHashes, node: NodeId, now: Duration) {
        let nexts = hashes.hashes.iter().skip(1).chain([&hashes.end]);
        for (mark, next) in hashes.hashes.iter().zip(nexts) {
            let seen = self.seen.entry(*mark).or_default();
            if now.saturating_sub(seen.last()) >= PREFIX_TTL {
                seen.next.clear();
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

    /// A node has stored a standby copy of a noted prompt. That draws no turn to it.
    pub fn note_standby(&mut self, hashes: &PrefixHashes, node: NodeId) {
        for mark in &hashes.hashes {
            if let Some(seen) = self.seen.get_mut(mark) {
                seen.standby = Some(node);
            }
        }
    }

    fn forget(&mut self) {
        let mut times: Vec<Duration> = self.seen.values().map(PrefixRecord::last).collect();
        let (_, middle, _) = times.select_nth_unstable(MAX_HASHES / 2);
        let middle = *middle;
        self.seen.retain(|_, seen| seen.last() > middle);
    }
}
