//! The released versions that get their own shapes.

/// Version of the protocol that brought requests with named fields.
const NAMED_REQUESTS_SINCE: u16 = 24;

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
