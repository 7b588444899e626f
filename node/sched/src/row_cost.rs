//! Computes the size of one sequence's KV buffer (its *row*), for layers with full attention, sliding windows or
//! recurrent states.

/// The capacity of a KV row is a multiple of this many tokens, so that array shapes repeat. cuDNN's decode attention
/// requires it too.
pub(crate) const CAPACITY_STEP: u32 = 256;

/// KV cache cost of a sequence in bytes, by kind of layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowCost {
    /// Bytes that each token adds.
    pub token: u64,
    /// Bytes of the fixed-size recurrent states. These states are valid only at the latest token position, so a
    /// sequence that has them cannot be truncated to a shorter prefix.
    pub state: u64,
    /// Cost of sliding-window layers.
    pub window: Option<WindowCost>,
}

/// Sliding-window layers, which store the last tokens only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowCost {
    /// Bytes per stored token.
    pub token: u64,
    /// Capacity of the ring buffer, in tokens.
    pub room: u32,
    /// Window size: number of tokens that a token attends to.
    pub tokens: u32,
}

impl From<u64> for RowCost {
    fn from(token: u64) -> Self {
        Self { token, state: 0, window: None }
    }
}

impl RowCost {
    /// Bytes of a sequence's KV with this many tokens.
    pub fn of(self, tokens: u64) -> u64 {
        let in_window = |window: WindowCost| tokens.min(window.room.into()) * window.token;
        (tokens * self.token).max(tokens) + self.window.map_or(0, in_window) + self.state
    }

    /// Bytes of a checkpoint at this token position: a snapshot of the recurrent states and the sliding-window KV.
    pub fn checkpoint(self, position: u32) -> u64 {
        let in_window = |window: WindowCost| u64::from(position.min(window.tokens)) * window.token;
        self.state + self.window.map_or(0, in_window)
    }

    /// Whether the model has recurrent states or sliding windows, which need a checkpoint to resume from a prefix.
    pub fn has_checkpoints(self) -> bool {
        self.state > 0 || self.window.is_some()
    }

    /// Whether KV of up to `tokens` tokens can be truncated at any position without a checkpoint.
    pub(crate) fn is_truncatable(self, tokens: u32) -> bool {
        self.state == 0 && self.window.is_none_or(|window| tokens <= window.room)
    }

    /// Maximum number of tokens whose KV fits in `bytes`, rounded down to a multiple of `CAPACITY_STEP`; 0 if nothing
    /// fits.
    pub(crate) fn longest(self, bytes: u64) -> u32 {
        let (mut fitting, mut beyond) = (0, u32::MAX / CAPACITY_STEP);
        while beyond - fitting > 1 {
            let middle = fitting.midpoint(beyond);
            if self.of((middle * CAPACITY_STEP).into()) <= bytes {
                fitting = middle;
            } else {
                beyond = middle;
            }
        }
        fitting * CAPACITY_STEP
    }

    /// Maximum number of tokens that one step may append to the sliding-window ring buffer without overwriting KV that
    /// the same step still has to read.
    pub fn step(self) -> u32 {
        let spare = |window: WindowCost| window.room - window.tokens.min(window.room);
        self.window.map_or(u32::MAX, spare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_and_windows_have_a_bounded_size() {
        let cost =
            RowCost { token: 1, state: 700, window: Some(WindowCost { token: 10, room: 300, tokens: 100 }) };
        assert_eq!([256, 1024].map(|tokens| cost.of(tokens)), [3516, 4724]);
        assert_eq!([50, 1024].map(|at| cost.checkpoint(at)), [1200, 1700]);
        assert_eq!([3515, 3516, 4723, 4724].map(|bytes| cost.longest(bytes)), [0, 256, 768, 1024]);
        assert_eq!(cost.step(), 200);
    }
}
