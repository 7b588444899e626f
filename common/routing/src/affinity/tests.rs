use pomona_common::ModelName;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn ask(prompt: impl IntoIterator<Item = u32>) -> Request {
    let name: ModelName = "m".parse().unwrap_or_else(|_| unreachable!("a name"));
    Request { prompt: prompt.into_iter().collect(), ..Request::new(name) }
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
    affinity.note(&PrefixHashes::of(&ask(system.clone().chain(500..700))), one, SECOND);
    affinity.note(&PrefixHashes::of(&ask(system.clone().chain(900..1200))), other, SECOND);
    let next = PrefixHashes::of(&ask(system.clone().chain(500..900)));
    // 300 tokens are the same at one, and a hundred at the other: whole blocks of them count.
    let warm = affinity.warm(&next, 2 * SECOND);
    let all_own = |tokens| PrefixHit { tokens, own: tokens };
    assert_eq!(warm, BTreeMap::from([(one, all_own(256)), (other, all_own(64))]));
    assert!(affinity.warm(&next, SECOND + PREFIX_TTL).is_empty(), "after a while");
    for foreign in [Request { cache_salt: 1, ..ask(system.chain(500..900)) }, ask(1..900), ask(0..63)] {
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
    let whole = PrefixHit { tokens: 6400, own: 6400 };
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
    affinity.note(&PrefixHashes::of(&ask(document)), node(3), 9 * SECOND + PREFIX_TTL);
    let later = affinity.warm(&next, 9 * SECOND + PREFIX_TTL);
    assert_eq!(later[&node(3)], PrefixHit { own: 640, ..of_template });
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
        hints: pomona_common::Hints { kv_source: Some(node(bits)), ..pomona_common::Hints::default() },
        ..next.clone()
    };
    assert_eq!(sources(&naming(9), Some(3)), [9, 4]);
    assert_eq!(sources(&naming(3), Some(3)), [4]);
    let other_key = Request { cache_salt: 1, ..next.clone() };
    let scored = Request { task: pomona_common::Task::Score, ..next.clone() };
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

const NIGHT: Duration = Duration::from_hours(12);

/// A turn of an agent whose system prompt has 12,800 tokens.
fn agent_turn(conversation: u32, tokens: u32) -> Request {
    ask((0..12_800).chain((12_800..tokens).map(|token| token + conversation * 1_000_000)))
}

/// Sources for node 9, if nodes 7 and 8 are the replicas and node 5 is gone.
fn sources_among(affinity: &Affinity, request: &Request) -> Vec<u128> {
    let holders = Holders { replicas: &[node(7), node(9), node(8)], is_live: &|id| id != node(5) };
    let sources = affinity.kv_sources_among((request, &PrefixHashes::of(request)), node(9), holders, SECOND);
    sources.into_iter().map(NodeId::bits).collect()
}

#[test]
fn replicas_are_guessed_unless_a_live_node_has_most_of_the_prompt() {
    let sources = |known: &[(u128, u32, u32)], tokens| {
        let mut affinity = Affinity::default();
        for (bits, conversation, tokens) in known {
            let hashes = PrefixHashes::of(&agent_turn(*conversation, *tokens));
            affinity.note(&hashes, node(*bits), SECOND);
        }
        sources_among(&affinity, &agent_turn(1, tokens))
    };
    assert_eq!(sources(&[], 100_000), [7, 8], "restarted");
    assert_eq!(sources(&[(1, 1, 96_000)], 100_000), [1], "known");
    assert!(sources(&[(9, 1, 96_000)], 100_000).is_empty(), "at the target");
    assert_eq!(sources(&[(5, 1, 96_000)], 100_000), [7, 8], "lost");
    let other = [(1, 2, 50_000)];
    assert_eq!(sources(&other, 100_000), [7, 8, 1], "only its system prompt is known");
    assert_eq!(sources(&other, 15_000), [1, 7, 8], "which is most of it");
    assert_eq!(sources(&[(9, 2, 50_000)], 15_000), [7, 8], "and at the target");
}

#[test]
fn nothing_is_guessed_for_batch_scores_and_short_prompts() {
    let batch = Request { class: Class::Batch, ..ask(0..9000) };
    let scored = Request { task: pomona_common::Task::Score, ..ask(0..9000) };
    for request in [batch, scored, ask(0..1023)] {
        assert!(sources_among(&Affinity::default(), &request).is_empty());
    }
    let mut naming = ask(0..9000);
    naming.hints.kv_source = Some(node(1));
    assert_eq!(sources_among(&Affinity::default(), &naming), [1, 7, 8]);
}

#[test]
fn a_holder_is_remembered_after_a_night_but_not_for_its_system_prompt() {
    let mut affinity = Affinity::default();
    affinity.note(&PrefixHashes::of(&agent_turn(1, 96_000)), node(1), SECOND);
    affinity.note(&PrefixHashes::of(&agent_turn(2, 20_000)), node(2), NIGHT);
    let sources = |request: &Request, now| {
        affinity.kv_sources((request, &PrefixHashes::of(request)), Some(node(2)), now)
    };
    let next = agent_turn(1, 100_000);
    assert_eq!(sources(&next, NIGHT), [node(1)]);
    assert!(sources(&agent_turn(3, 20_000), NIGHT).is_empty());
    assert!(sources(&next, SECOND + STORED_PREFIX_TTL).is_empty());
    let at_holder = |class| {
        let hits = affinity.hits(class, &PrefixHashes::of(&next), NIGHT);
        hits.get(&node(1)).map(|hit| hit.tokens)
    };
    assert_eq!([Class::Interactive, Class::Batch].map(at_holder), [Some(96_000), None]);
}

#[test]
fn a_standby_copy_is_a_source_for_its_holder_and_draws_no_turn() {
    let mut affinity = Affinity::default();
    let turn = PrefixHashes::of(&agent_turn(1, 96_000));
    affinity.note(&turn, node(9), SECOND);
    affinity.note_standby(&turn, node(8));
    let next = agent_turn(1, 100_000);
    assert_eq!(sources_among(&affinity, &next), [8]);
    let hits = affinity.hits(next.class, &PrefixHashes::of(&next), SECOND);
    assert_eq!(hits.into_keys().collect::<Vec<_>>(), [node(9)]);
    assert_eq!(sources_among(&affinity, &agent_turn(1, 200_000)), [8, 7, 8]);
}

#[test]
fn an_old_system_prompt_makes_only_rack_machines_sources() {
    let mut affinity = Affinity::default();
    for bits in [1, 8] {
        affinity.note(&PrefixHashes::of(&agent_turn(1, 20_000)), node(bits), SECOND);
    }
    let holders = Holders { replicas: &[node(8), node(9)], is_live: &|_| true };
    let other = agent_turn(2, 13_000);
    let sources = |now| affinity.kv_sources_among((&other, &PrefixHashes::of(&other)), node(9), holders, now);
    assert_eq!(sources(SECOND), [node(8), node(1)]);
    assert_eq!(sources(NIGHT), [node(8)]);
}

#[test]
fn a_standby_copy_draws_only_a_request_that_leaves_a_silent_engine() {
    let turn = Request { prompt: (0..4096).collect(), ..Request::new("m".parse().unwrap()) };
    let (holder, standby, hashes) = (NodeId::from_bits(1), NodeId::from_bits(2), PrefixHashes::of(&turn));
    let mut affinity = Affinity::default();
    affinity.note(&hashes, holder, Duration::ZERO);
    affinity.note_standby(&hashes, standby);

    assert!(!affinity.hits_of(&turn, &hashes, Duration::ZERO).contains_key(&standby));
    let hits = affinity.hits_of(
        &crate::Handover::rescue(&turn, holder, Duration::from_secs(30)),
        &hashes,
        Duration::ZERO,
    );
    assert_eq!(hits[&standby], hits[&holder]);
}
