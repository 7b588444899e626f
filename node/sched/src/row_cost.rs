//! The memory that one sequence takes, with full attention, sliding windows and recurrent states.

/// Rows hold a power-of-two multiple of this many tokens, so that shapes repeat (mlx-lm grows
/// its caches in steps of 256 as well).
pub(crate) const CAPACITY_STEP: u32 = 256;

/// Places behind a row's last token that padding and a token queued ahead may have taken.
const TRAILING_POSITIONS: u32 = 64;
/// Least number of new tokens worth a saved state.
const MIN_SNAPSHOT_TOKENS: u32 = 256;
/// Tokens with which templates begin an answer, at most: the next turn of a conversation may have others there.
const ANSWER_START: u32 = 16;

/// KV cache cost of a sequence in bytes, by kind of layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowCost {
    /// Bytes that each token adds.
    pub token: u64,
    /// Bytes of states of a fixed size. They belong to one position: such a row cannot be truncated.
    pub state: u64,
    /// Cost of sliding-window layers.
    pub window: Option<WindowCost>,
}

/// Sliding-window layers, which store the last tokens only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowCost {
    /// Bytes per stored token.
    pub token: u64,
    /// Number of tokens there is room for.
    pub room: u32,
    /// Window size: number of tokens that a token attends to.
    pub tokens: u32,
}

impl From<u64> for RowCost {
    fn from(token: u64) -> Self {
        Self {
            token,
            state: 0,
            window: None,
        }
    }
}

impl RowCost {
    /// Bytes of a row with this many tokens.
    pub fn of(self, tokens: u64) -> u64 {
        let in_window = |window: WindowCost| tokens.min(window.room.into()) * window.token;
        (tokens * self.token).max(tokens) + self.window.map_or(0, in_window) + self.state
    }

    /// Where to save a prompt for the next turn of its conversation, if its row cannot be truncated to that later.
    /// `cached` tokens of it are saved already.
    pub fn snapshot_for_next_turn(self, prompt: u32, cached: u32, max_tokens: u32) -> Option<u32> {
        let shared = prompt.saturating_sub(ANSWER_START);
        (shared >= cached + MIN_SNAPSHOT_TOKENS && !self.can_cut(prompt + max_tokens, shared))
            .then_some(shared)
    }

    /// Whether a row with `from` tokens can be truncated to its first `to`.
    pub fn can_cut(self, from: u32, to: u32) -> bool {
        let is_there = |window: WindowCost| {
            from + TRAILING_POSITIONS <= window.room
                || from.saturating_sub(to) + TRAILING_POSITIONS <= window.step()
        };
        from == to || (self.state == 0 && self.window.is_none_or(is_there))
    }

    /// Whether some rows cannot be truncated.
    pub fn is_of_one_length(self) -> bool {
        self.state > 0 || self.window.is_some()
    }

    /// Tokens that one step may add to a row.
    pub(crate) fn step(self) -> u32 {
        self.window.map_or(u32::MAX, WindowCost::step)
    }
}

impl WindowCost {
    fn step(self) -> u32 {
        self.room - self.tokens.min(self.room)
    }
}
