//! Network between two machines. The internet loses and delays more packets than a LAN, so silent peers get more time
//! before they count as gone.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Round trips of a LAN are shorter; with Wi-Fi they are some milliseconds.
const WAN_ROUND_TRIP: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Line {
    #[default]
    Lan,
    /// Any line with a longer round trip.
    Wan,
}

impl Line {
    pub fn of(round_trip: Duration) -> Self {
        if round_trip < WAN_ROUND_TRIP { Line::Lan } else { Line::Wan }
    }

    /// A peer that is silent for longer is gone. Keep-alives come every half second: on a LAN four in
    /// a row are lost then, on a WAN nineteen.
    pub const fn silence(self) -> Duration {
        match self {
            Line::Lan => Duration::from_millis(2500),
            Line::Wan => Duration::from_secs(10),
        }
    }

    /// A report that is older is late. Reports come every second; on a WAN one may be lost, and comes
    /// again after three round trips of a long line.
    pub const fn late(self) -> Duration {
        match self {
            Line::Lan => Duration::from_millis(1500),
            Line::Wan => Duration::from_secs(4),
        }
    }
}
