use proptest::prelude::*;

use super::*;

const ATTENTION: RowCost = RowCost { token: 100, state: 0, window: None };
/// The recurrent state is as large as the KV of 2,300 tokens, as in a 27B model.
const RECURRENT: RowCost = RowCost { state: 230_000, ..ATTENTION };
const SYSTEM_END: u32 = 12_000;
const QUESTION_END: u32 = 13_000;

/// A simulated disk of the receiving node. The source is assumed to have every prefix.
#[derive(Debug, Default)]
struct Target {
    in_blocks: u32,
    tails: Vec<u32>,
    written_bytes: u64,
}

impl Target {
    fn stored(&self) -> StoredPrefix<'_> {
        StoredPrefix { in_blocks: self.in_blocks, tails: &self.tails }
    }

    /// Copies a conversation turn of `len` tokens, whose prompt ends four tokens after its last message.
    fn copy(&mut self, cost: RowCost, boundaries: &[u32], len: u32, is_final: bool) -> CopyVerdict {
        let turn = CopiedTurn {
            model: &"m".parse().unwrap(),
            scope: pomona_common::CacheScope::default(),
            tokens: &vec![1; len as usize],
            prompt_len: boundaries.last().map_or(len, |end| end + 4),
            boundaries,
            cost,
            is_final,
        };
        let verdict = plan_copy(turn, self.stored());
        if let CopyVerdict::Fetch(plan) = &verdict {
            assert!(plan.ends.len() <= 4 && plan.from <= self.in_blocks, "{:?}", plan.ends);
            for end in &plan.ends {
                assert!(*end >= plan.from + MIN_STATE_TOKENS, "{end} from {}", plan.from);
                self.store(cost, *end);
            }
        }
        verdict
    }

    fn store(&mut self, cost: RowCost, end: u32) {
        let rest = end % BLOCK_TOKENS;
        self.written_bytes += u64::from((end - rest).saturating_sub(self.in_blocks)) * cost.token;
        self.in_blocks = self.in_blocks.max(end - rest);
        if cost.has_checkpoints() || rest > 0 {
            self.written_bytes += cost.checkpoint(end) + u64::from(rest) * cost.token;
            self.tails.push(end);
        }
    }
}

fn range_of(verdict: CopyVerdict) -> (u32, Vec<u32>) {
    match verdict {
        CopyVerdict::Fetch(plan) => (plan.from, plan.ends),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_tail_waits_for_4096_tokens_or_an_idle_conversation() {
    let mut target = Target::default();
    let mut copy =
        |end, is_final| target.copy(RECURRENT, &[SYSTEM_END, QUESTION_END, end], end + 96, is_final);
    assert_eq!(range_of(copy(14_000, false)), (0, vec![SYSTEM_END, QUESTION_END, 14_000]));
    assert_eq!(copy(18_000, false), CopyVerdict::Deferred);
    assert_eq!(range_of(copy(18_001, false)), (13_824, vec![18_001]));
    assert_eq!(copy(19_000, false), CopyVerdict::Deferred);
    assert_eq!(range_of(copy(19_000, true)), (17_920, vec![19_000]));
    assert_eq!(copy(19_000, true), CopyVerdict::Complete);
}

#[test]
fn long_attention_needs_only_full_blocks() {
    let mut target = Target::default();
    let mut copy = |end| target.copy(ATTENTION, &[SYSTEM_END, QUESTION_END, end], end + 50, false);
    assert_eq!(range_of(copy(20_400)), (0, vec![19_968]));
    assert_eq!(copy(20_479), CopyVerdict::Complete);
    assert_eq!(range_of(copy(21_000)), (19_968, vec![20_992]));
}

#[test]
fn a_long_answer_is_copied_beside_the_prompt_that_a_template_may_go_back_to() {
    for cost in [ATTENTION, RECURRENT] {
        let verdict = Target::default().copy(cost, &[1300], 2000, true);
        assert_eq!(range_of(verdict), (0, vec![1300, 2000]), "{cost:?}");
    }
}

#[test]
fn a_cut_copy_goes_on_from_its_blocks() {
    let mut target = Target { in_blocks: 8192, ..Target::default() };
    assert_eq!(range_of(target.copy(RECURRENT, &[9000], 9050, false)), (8192, vec![9000]));
}

#[test]
fn the_checkpoint_before_a_short_question_is_asked_for() {
    let verdict = Target::default().copy(RECURRENT, &[1300, 1320], 2000, true);
    assert_eq!(range_of(verdict).1, [1300, 1320, 2000]);
}

#[test]
fn a_tool_loop_writes_at_most_twice_its_kv() {
    for cost in [ATTENTION, RECURRENT] {
        let mut target = Target::default();
        for end in (14_000..=100_000).step_by(500) {
            target.copy(cost, &[SYSTEM_END, QUESTION_END, end], end + 100, false);
        }
        let (written, kv) = (target.written_bytes, 100_000 * cost.token);
        assert!((kv * 95 / 100..2 * kv).contains(&written), "{cost:?}: {written}");
    }
}

proptest! {
    #[test]
    fn the_disk_lacks_a_bounded_part_of_every_turn(
        is_recurrent: bool,
        first in prop_oneof![1024..3000u32, 1024..200_000u32],
        turns in prop::collection::vec((1..3000u32, prop_oneof![4..200u32, 4..6000u32], any::<bool>()), 1..12),
    ) {
        let cost = if is_recurrent { RECURRENT } else { ATTENTION };
        let (mut target, mut len) = (Target::default(), first);
        for (message, answer, is_final) in turns {
            let boundaries = [first / 2, first, len + message];
            len += message + answer;
            let verdict = target.copy(cost, &boundaries, len, is_final);
            let lacking = len - target.stored().restorable(is_recurrent);
            if is_recurrent {
                prop_assert!(lacking <= MAX_UNCOPIED_TOKENS, "{lacking} of {len}");
            }
            match verdict {
                CopyVerdict::Deferred => prop_assert!(is_recurrent && !is_final),
                _ => prop_assert!(lacking <= len / 16, "{lacking} of {len}"),
            }
        }
    }
}
