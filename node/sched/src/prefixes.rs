//! Prefix cache: beginnings of prompts are prefilled once, then copied. The engine keeps KV with each of them, a
//! simulation nothing.
//!
//! A prefix is cached when a prompt starts like a recent one, which finds system prompts and templates without
//! configuration. An answer with its prompt is cached for the next turn of its conversation, and a cancelled prompt for
//! the next keystroke. Prompts share only under the same salt.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, Generation, ModelName};

use crate::row_cost::{CAPACITY_STEP, RowCost};

/// Shortest beginning worth a copy: below it the copy costs as much as the tokens.
const MIN_TOKENS: usize = 16;
/// The same for models with recurrent states: these add many megabytes, and a step of their own.
const MIN_WITH_STATE: usize = 256;
/// Recent prompts that new ones are compared with.
const HISTORY_PROMPTS: usize = 64;
/// Tokens of a prompt that are remembered for comparison.
const HISTORY_TOKENS: usize = 4096;
/// Share of the KV budget that is reserved for prefixes, as a divisor.
const RESERVED_KV_DIVISOR: u64 = 8;
/// Extra lifetime of entries that were reused: an editor's completions, one a second, must not evict a conversation
/// while its user reads the answer.
const REUSE_LIFETIME_BONUS: Duration = Duration::from_secs(600);

/// Prompts that may share a cached prefix: the same model and salt.
#[derive(Debug, Clone, Copy)]
pub struct PrefixScope<'a> {
    pub model: &'a ModelName,
    /// The salt; see [`Generation::cache_salt`](pomona_common::Generation).
    pub salt: u64,
}

impl<'a> PrefixScope<'a> {
    /// Scope of a request's prompt.
    #[must_use]
    pub fn of(generation: &'a Generation) -> Self {
        Self {
            model: &generation.model,
            salt: generation.cache_salt,
        }
    }
}

#[derive(Debug)]
struct Entry<K> {
    salt: u64,
    tokens: Vec<u32>,
    kv: K,
    used: Duration,
    proved: bool,
}

impl<K> Entry<K> {
    /// Eviction key: the least one goes first.
    fn worth(&self) -> Duration {
        match self.proved {
            true => self.used + REUSE_LIFETIME_BONUS,
            false => self.used,
        }
    }

    /// Number of leading tokens that it shares with these; 0 if its KV cannot be truncated to them.
    fn common(&self, tokens: &[u32], cost: RowCost) -> usize {
        let len = common(&self.tokens, tokens);
        match cost.can_cut(self.tokens.len() as u32, len as u32) {
            true => len,
            false => 0,
        }
    }

    /// Whether it covers all of these tokens.
    fn serves(&self, salt: u64, tokens: &[u32], cost: RowCost) -> bool {
        self.salt == salt && self.common(tokens, cost) == tokens.len()
    }
}

#[derive(Debug)]
struct ModelPrefixes<K> {
    /// Cost of an entry, the same as of a row.
    cost: RowCost,
    entries: Vec<Entry<K>>,
    history: VecDeque<(u64, Vec<u32>)>,
}

/// Cached prefixes of all models, each with its KV. Times are since an origin of the caller's choice, monotonic.
#[derive(Debug)]
pub struct Prefixes<K> {
    models: BTreeMap<ModelName, ModelPrefixes<K>>,
}

impl<K> Default for Prefixes<K> {
    fn default() -> Self {
        Self {
            models: BTreeMap::new(),
        }
    }
}

/// Reduces the KV budget to the part for rows, without that for prefixes.
#[must_use]
pub fn with_prefix_share(mut knobs: EngineKnobs) -> EngineKnobs {
    knobs.kv_budget_bytes -= knobs.kv_budget_bytes / RESERVED_KV_DIVISOR;
    knobs
}

/// Checks that a budget of `rows` bytes for rows has room for the shortest one.
///
/// # Errors
/// The setting that would do, which includes the share of prefixes.
pub fn check_budget(cost: RowCost, rows: u64) -> Result<(), String> {
    let shortest = cost.of(CAPACITY_STEP.into());
    if shortest <= rows {
        return Ok(());
    }
    let [least, usual] =
        [shortest, cost.of(8192)].map(|bytes| (bytes + prefix_share(bytes)).div_ceil(1 << 20));
    Err(format!(
        "engine.kv_budget_mib holds no sequence of this model: it needs {least} at least, and {usual} for 8,192 tokens"
    ))
}

/// Bytes reserved for prefixes beside a budget of `rows` bytes for rows.
pub(crate) fn prefix_share(rows: u64) -> u64 {
    rows / (RESERVED_KV_DIVISOR - 1)
}

impl<K> Prefixes<K> {
    /// Adds a model with the KV cache cost of its sequences.
    pub fn add_model(&mut self, model: ModelName, cost: impl Into<RowCost>) {
        let of_model = ModelPrefixes {
            cost: cost.into(),
            entries: Vec::new(),
            history: VecDeque::new(),
        };
        self.models.insert(model, of_model);
    }

    /// Forgets all of a model.
    pub fn remove_model(&mut self, model: &ModelName) {
        self.models.remove(model);
    }

    /// Longest cached prefix of a prompt: its length, at least [`MIN_TOKENS`] and less than the prompt, and its KV.
    pub fn find(&mut self, scope: PrefixScope<'_>, prompt: &[u32], now: Duration) -> Option<(u32, &K)> {
        let (len, entry) = self.using(scope, prompt, now)?;
        Some((len, &entry.kv))
    }

    /// Marks the prefix of a waiting prompt as used, so that it is not evicted before the prompt gets a slot.
    pub fn await_use(&mut self, scope: PrefixScope<'_>, prompt: &[u32], now: Duration) {
        self.using(scope, prompt, now);
    }

    fn using(&mut self, scope: PrefixScope<'_>, prompt: &[u32], now: Duration) -> Option<(u32, &Entry<K>)> {
        let (index, len) = self.longest(scope, prompt)?;
        let entry = self.models.get_mut(scope.model)?.entries.get_mut(index)?;
        // Shorter matches are parts that others share: a system prompt, a file that is being edited.
        if is_nearly_all(len, &entry.tokens) {
            entry.used = now;
            entry.proved = true;
        }
        Some((len as u32, entry))
    }

    /// How many of a prompt's first tokens [`Prefixes::find`] would give.
    #[must_use]
    pub fn kept(&self, scope: PrefixScope<'_>, prompt: &[u32]) -> u32 {
        self.longest(scope, prompt).map_or(0, |(_, len)| len as u32)
    }

    /// Index of the entry with the longest common prefix, and the length of that.
    fn longest(&self, scope: PrefixScope<'_>, prompt: &[u32]) -> Option<(usize, usize)> {
        let usable = &prompt[..prompt.len().saturating_sub(1)];
        let of_model = self.models.get(scope.model)?;
        let entries = of_model.entries.iter().enumerate();
        entries
            .filter(|(_, entry)| entry.salt == scope.salt)
            .map(|(index, entry)| (index, entry.common(usable, of_model.cost)))
            .max_by_key(|(_, len)| *len)
            .filter(|(_, len)| *len >= MIN_TOKENS)
    }

    /// Remembers a prompt, and returns how many of its first tokens to cache once they are prefilled: those it shares
    /// with a recent prompt beyond the `found` ones, unless they take more than `budget` bytes.
    pub fn remember(
        &mut self,
        scope: PrefixScope<'_>,
        prompt: &[u32],
        found: u32,
        budget: u64,
    ) -> Option<u32> {
        let of_model = self.models.get_mut(scope.model)?;
        let history = &mut of_model.history;
        let shared = history
            .iter()
            .filter(|(salt, _)| *salt == scope.salt)
            .map(|(_, tokens)| common(tokens, prompt))
            .max()
            .unwrap_or(0)
            .min(prompt.len().saturating_sub(1));
        if history.len() == HISTORY_PROMPTS {
            history.pop_front();
        }
        let head = &prompt[..prompt.len().min(HISTORY_TOKENS)];
        history.push_back((scope.salt, head.to_vec()));
        let fits = of_model.cost.of(shared as u64) <= budget;
        let is_worth = shared >= found as usize + worth_keeping(of_model.cost);
        (is_worth && fits).then_some(shared as u32)
    }

    /// Bytes of all entries with these tokens added; `None` if they are too few or cached already.
    #[must_use]
    pub fn bytes_with(&self, scope: PrefixScope<'_>, tokens: &[u32]) -> Option<u64> {
        let of_model = self.models.get(scope.model)?;
        let is_kept = of_model
            .entries
            .iter()
            .any(|entry| entry.serves(scope.salt, tokens, of_model.cost));
        let is_worth = tokens.len() >= worth_keeping(of_model.cost) && !is_kept;
        is_worth.then(|| self.bytes() + of_model.cost.of(tokens.len() as u64))
    }

    /// Caches these tokens with the KV that `save` copies. Evicts the least valuable entries to stay within `budget`
    /// bytes.
    pub fn keep(
        &mut self,
        scope: PrefixScope<'_>,
        tokens: &[u32],
        budget: u64,
        now: Duration,
        save: impl FnOnce() -> Option<K>,
    ) {
        let Some(of_model) = self.models.get_mut(scope.model) else {
            return;
        };
        let cost = of_model.cost;
        let needs = cost.of(tokens.len() as u64);
        if tokens.len() < worth_keeping(cost) || needs > budget {
            return;
        }
        // An entry that continues another one replaces it, also where the end of that was tokenized differently or
        // edited, if its KV can be truncated to the shared part.
        let is_within = |entry: &Entry<K>| {
            let len = common(&entry.tokens, tokens);
            let is_cut = cost.can_cut(tokens.len() as u32, len as u32);
            entry.salt == scope.salt && is_cut && is_nearly_all(len, &entry.tokens)
        };
        let mut entries = of_model.entries.iter_mut();
        if let Some(entry) = entries.find(|entry| entry.serves(scope.salt, tokens, cost)) {
            entry.used = now;
            return;
        }
        let within = of_model.entries.extract_if(.., |entry| is_within(entry));
        let proved = within.fold(false, |proved, entry| proved | entry.proved);
        self.trim(budget - needs);
        // Failing to keep it costs time, never an answer.
        let Some(kv) = save() else {
            return;
        };
        if let Some(of_model) = self.models.get_mut(scope.model) {
            of_model.entries.push(Entry {
                salt: scope.salt,
                tokens: tokens.to_vec(),
                kv,
                used: now,
                proved,
            });
        }
    }

    /// Evicts the least valuable entries of all models until the rest fits `budget` bytes.
    pub fn trim(&mut self, budget: u64) {
        while self.bytes() > budget {
            let models = self.models.values_mut();
            let least = models
                .filter_map(|of_model| {
                    let entries = of_model.entries.iter().enumerate();
                    let (index, entry) = entries.min_by_key(|(_, entry)| entry.worth())?;
                    Some((entry.worth(), index, of_model))
                })
                .min_by_key(|(worth, ..)| *worth);
            let Some((_, index, of_model)) = least else {
                return;
            };
            of_model.entries.swap_remove(index);
        }
    }

    /// Bytes of KV that are kept.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let of_model = |of: &ModelPrefixes<K>| {
            let bytes = |entry: &Entry<K>| of.cost.of(entry.tokens.len() as u64);
            of.entries.iter().map(bytes).sum::<u64>()
        };
        self.models.values().map(of_model).sum()
    }
}

/// Whether the KV of an answer is cached when it ends: its next turn, or the next try of a client that cancelled it,
/// begins with it. For batch only if it began with a cached prefix itself, since most batch work has no next turn.
#[must_use]
pub fn should_cache_answer(class: Class, cached: u32) -> bool {
    class != Class::Batch || cached > 0
}

fn worth_keeping(cost: RowCost) -> usize {
    if cost.state > 0 {
        MIN_WITH_STATE
    } else {
        MIN_TOKENS
    }
}

/// Whether `len` is at least 15/16 of these tokens.
fn is_nearly_all(len: usize, tokens: &[u32]) -> bool {
    16 * len >= 15 * tokens.len()
}

fn common(a: &[u32], b: &[u32]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn model(name: &str) -> ModelName {
        name.parse().unwrap()
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// An empty cache for this model, at one byte per token.
    fn empty(model: &ModelName) -> (PrefixScope<'_>, Prefixes<()>) {
        let mut prefixes = Prefixes::default();
        prefixes.add_model(model.clone(), 1);
        (PrefixScope { model, salt: 1 }, prefixes)
    }

    /// Prompts that differ by what they begin with.
    fn prompt(first: u32, len: u32) -> Vec<u32> {
        (0..len).map(|i| if i < 20 { first } else { i }).collect()
    }

    /// Beginning of one of these prompts, with another end.
    fn branch(first: u32, len: u32) -> Vec<u32> {
        let (prompt, turns) = (prompt(first, len), len / 2 + first);
        let tokens = prompt.into_iter().zip(0..);
        tokens
            .map(|(token, i)| if i < turns { token } else { 1000 + len })
            .collect()
    }

    #[test]
    fn the_budget_that_a_refusal_names_is_enough() {
        let cost = RowCost {
            state: 700 << 20,
            ..1.into()
        };
        let check = |mib: u64| {
            let knobs = with_prefix_share(EngineKnobs {
                kv_budget_bytes: mib << 20,
                ..EngineKnobs::default()
            });
            check_budget(cost, knobs.kv_budget_bytes)
        };
        assert!(check(800).is_err_and(|why| why.contains("needs 801 at least")));
        assert_eq!(check(801), Ok(()));
    }

    #[test]
    fn what_was_found_once_outlives_what_never_was() {
        let (name, budget) = (model("m"), 300);
        let (scope, mut prefixes) = empty(&name);
        let conversation = prompt(7, 100);
        prefixes.keep(scope, &conversation, budget, at(0), || Some(()));
        let next: Vec<u32> = prompt(7, 120);
        assert_eq!(prefixes.find(scope, &next, at(1)).map(|(len, ())| len), Some(100));
        // The next turn takes over what its beginning has shown.
        prefixes.keep(scope, &next, budget, at(2), || Some(()));
        assert_eq!(prefixes.bytes(), 120);
        for completion in 0..500 {
            let tokens = prompt(1000 + completion, 80);
            prefixes.keep(scope, &tokens, budget, at(3 + u64::from(completion)), || Some(()));
            assert!(prefixes.bytes() <= budget);
        }
        assert!(prefixes.find(scope, &prompt(7, 200), at(503)).is_some());
        for completion in 0..9 {
            let tokens = prompt(5000 + completion, 80);
            prefixes.keep(scope, &tokens, budget, at(1200 + u64::from(completion)), || {
                Some(())
            });
        }
        assert!(
            prefixes.find(scope, &prompt(7, 200), at(1300)).is_none(),
            "not for ever"
        );
    }

    #[test]
    fn what_somebody_waits_for_outlives_what_was_used_before_that() {
        let (name, budget) = (model("m"), 250);
        let (scope, mut prefixes) = empty(&name);
        let [awaited, other, new] = [1, 2, 3].map(|first| prompt(first, 100));
        prefixes.keep(scope, &awaited, budget, at(0), || Some(()));
        prefixes.keep(scope, &other, budget, at(1), || Some(()));
        assert_eq!(prefixes.kept(scope, &prompt(1, 120)), 100);
        for waiting in [1, 9] {
            prefixes.await_use(scope, &prompt(waiting, 120), at(2));
        }
        prefixes.keep(scope, &new, budget, at(3), || Some(()));
        assert!(prefixes.find(scope, &prompt(1, 120), at(4)).is_some());
        assert!(prefixes.find(scope, &prompt(2, 120), at(4)).is_none());
    }

    #[test]
    fn completions_of_a_file_prove_nothing_and_the_next_turn_replaces_the_last() {
        let name = model("m");
        let (scope, mut prefixes) = empty(&name);
        // The cursor is in the middle of a file, what is behind it comes after it.
        let completion = |i: u32| [prompt(1, 100), vec![500 + i], vec![2; 60]].concat();
        for i in 0..9 {
            let found = prefixes
                .find(scope, &completion(i), at(i.into()))
                .map(|(len, _)| len);
            assert_eq!(found, (i > 0).then_some(100));
            prefixes.keep(scope, &completion(i), 10_000, at(i.into()), || Some(()));
        }
        let proved = |prefixes: &Prefixes<()>| {
            let entries = &prefixes.models[&name].entries;
            (entries.len(), entries.iter().filter(|entry| entry.proved).count())
        };
        assert_eq!(proved(&prefixes), (9, 0));
        // The last two tokens of an answer change when it is tokenized again.
        let turn = [prompt(5, 100), vec![7; 2]].concat();
        prefixes.keep(scope, &turn, 10_000, at(20), || Some(()));
        let next = [prompt(5, 100), vec![8; 40]].concat();
        assert_eq!(prefixes.find(scope, &next, at(21)).map(|(len, _)| len), Some(100));
        prefixes.keep(scope, &next, 10_000, at(22), || Some(()));
        assert_eq!(proved(&prefixes), (10, 1));
    }

    #[test]
    fn a_prompt_like_a_recent_one_is_worth_keeping_under_the_same_salt() {
        let name = model("m");
        let (one, other) = (
            PrefixScope {
                model: &name,
                salt: 1,
            },
            PrefixScope {
                model: &name,
                salt: 2,
            },
        );
        let mut prefixes = Prefixes::<()>::default();
        prefixes.add_model(name.clone(), 10);
        let shared = |end: u32| [prompt(3, 50), vec![end; 40]].concat();
        assert_eq!(prefixes.remember(one, &shared(1), 0, u64::MAX), None);
        assert_eq!(prefixes.remember(other, &shared(2), 0, u64::MAX), None);
        assert_eq!(prefixes.remember(one, &shared(3), 0, 499), None, "too large");
        assert_eq!(prefixes.remember(one, &shared(4), 0, 500), Some(50));
        assert_eq!(
            prefixes.remember(one, &shared(5), 40, 500),
            None,
            "little more than was found"
        );
        prefixes.keep(one, &shared(4)[..50], 500, at(0), || Some(()));
        assert!(prefixes.find(one, &shared(6), at(1)).is_some());
        assert!(prefixes.find(other, &shared(6), at(1)).is_none());
        prefixes.remove_model(&name);
        assert!(prefixes.find(one, &shared(6), at(2)).is_none());
    }

    proptest! {
        /// Compares with a list of all that was ever cached: what is found was cached, and begins like the prompt;
        /// bytes stay within the budget.
        #[test]
        fn what_is_found_was_kept_and_all_fits(
            asked in proptest::collection::vec((0..6u32, 0..2u64, 1..90u32, 0..3usize, 0..400u64), 1..60),
        ) {
            let names = [model("a"), model("b"), model("state")];
            let state = RowCost { state: 50, ..1.into() };
            let costs = [1.into(), 3.into(), state];
            let mut prefixes = Prefixes::default();
            for (name, cost) in names.iter().zip(costs) {
                prefixes.add_model(name.clone(), cost);
            }
            let mut kept: Vec<(usize, u64, Vec<u32>)> = Vec::new();
            for (step, (first, salt, len, of, budget)) in (0..).zip(asked) {
                let (len, budget) = if of == 2 { (5 * len, 5 * budget) } else { (len, budget) };
                let tokens = if first < 3 { prompt(first, len) } else { branch(first - 3, len) };
                let scope = PrefixScope { model: &names[of], salt };
                if let Some((found, kv)) = prefixes.find(scope, &tokens, at(step)) {
                    let kv: &Vec<u32> = kv;
                    prop_assert!(found as usize >= MIN_TOKENS && found < len);
                    prop_assert_eq!(&kv[..found as usize], &tokens[..found as usize]);
                    prop_assert!(of < 2 || kv.len() == found as usize, "a state is that at the end");
                    prop_assert!(kept.iter().any(|one| one.0 == of && one.1 == salt && one.2 == *kv));
                }
                prefixes.keep(scope, &tokens, budget, at(step), || Some(tokens.clone()));
                let longer = [&tokens[..], &[u32::MAX]].concat();
                let found = prefixes.find(scope, &longer, at(step)).map_or(0, |(found, _)| found);
                let fits = costs[of].of(len.into()) <= budget && tokens.len() >= worth_keeping(costs[of]);
                prop_assert!(!fits || found == len, "{} of {}", found, len);
                kept.push((of, salt, tokens));
                prefixes.trim(budget);
                prop_assert!(prefixes.bytes() <= budget);
            }
        }
    }
}
