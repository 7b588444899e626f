//! The releases that get their own shapes: 0.1.0 to 0.3.0.

use pomona_common::protocol_versions::NAMED_REQUESTS_SINCE;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Release {
    V0_1,
    V0_2,
    V0_3,
}

impl Release {
    /// The newest release whose shapes a peer reads; `None` if it reads named fields.
    pub(crate) const fn of(protocol: u16) -> Option<Self> {
        match protocol {
            ..17 => Some(Self::V0_1),
            17..21 => Some(Self::V0_2),
            21..NAMED_REQUESTS_SINCE => Some(Self::V0_3),
            NAMED_REQUESTS_SINCE.. => None,
        }
    }
}
