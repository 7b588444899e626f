//! The usable context of a model, and the errors that name it.

use pomona_common::{Failure, ModelRecord, NodeId};

use crate::backend::Backend;

/// Smallest KV row of a node before protocol 18. Larger ones are powers of two.
const MIN_LEGACY_ROW_TOKENS: u64 = 256;

/// Tokens of prompt and answer that some node holds for a client at `origin`; the trained context until a node reports.
pub(crate) fn usable_context<B: Backend>(backend: &B, model: &ModelRecord, origin: Option<NodeId>) -> u32 {
    let reported = backend.usable_context(model, origin);
    reported.map_or(model.context, |usable| usable.min(model.context))
}

/// Converts an older node's refusal of `tokens` from bytes to tokens, on which clients act. The context is an
/// estimate: the refusal does not say how much of a row is recurrent state.
pub(crate) fn in_tokens(failure: Failure, tokens: u32) -> Failure {
    let Failure::TooLarge { needed, budget } = failure else {
        return failure;
    };
    let refused_row = (u64::from(tokens) + 1).next_power_of_two();
    let refused_row = refused_row.max(MIN_LEGACY_ROW_TOKENS);
    let fitting = refused_row.saturating_mul(budget) / needed.max(1);
    let fitting = fitting.min(tokens.into());
    let context = fitting.checked_ilog2().map_or(0, |log| 1 << log);
    Failure::ContextExceeded { tokens, context }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_based_context_error_names_the_largest_kv_row() {
        const TOKEN_BYTES: u64 = 96 << 10;
        const BUDGET: u64 = 1792 << 20;
        for (tokens, needed, budget, context) in [
            (16_384, 32_768 * TOKEN_BYTES, BUDGET, 16_384),
            (16_500, 32_768 * TOKEN_BYTES, BUDGET, 16_384),
            (100_000, 131_072 * TOKEN_BYTES, BUDGET, 16_384),
            (5000, 0, u64::MAX, 4096),
            (10, u64::MAX, 1, 0),
        ] {
            let failure = in_tokens(Failure::TooLarge { needed, budget }, tokens);
            assert_eq!(failure, Failure::ContextExceeded { tokens, context });
        }
        assert_eq!(in_tokens(Failure::NodeLost, 5), Failure::NodeLost);
    }
}
