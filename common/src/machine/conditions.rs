//! Operating conditions of a machine: power supply, load and other activity.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::unit::{Bytes, Percent, Reading, Watts};

/// Memory pressure in percent above which a node loads no models and starts only interactive work.
pub const PRESSURE_MAX: f32 = 80.0;
/// Percentage points below the limit that end a shortage: work that starts then takes memory.
pub const PRESSURE_HYSTERESIS: f32 = 10.0;
/// Seconds after the last input for which a person is present.
pub const PRESENT_S: u64 = 300;

/// See the module's documentation. What a machine cannot tell is unavailable.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Conditions {
    /// Watts by rail, from the source that the report's power names. At most
    /// [`RAILS`](crate::limits::RAILS).
    pub rails: Vec<Rail>,
    pub supply: Reading<Supply>,
    /// Charge of its battery.
    pub battery: Reading<Percent>,
    /// Whether its owner or the system asked it to save power.
    pub low_power: Reading<bool>,
    /// Physical memory that holds compressed pages.
    pub compressed: Reading<Bytes>,
    /// Share of time in which the GPU was busy.
    pub gpu: Reading<Percent>,
    pub activity: Activity,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rail {
    /// As the source calls it: `cpu`, `gpu`, `ane`, `dram`, `package-0`.
    pub name: String,
    pub power: Watts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supply {
    Mains,
    Battery,
}

impl fmt::Display for Supply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Supply::Mains => "mains",
            Supply::Battery => "battery",
        })
    }
}

/// Activity of a person or their programs. Kinds of activity only, no names of programs or files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Activity {
    /// Xcode builds or indexes.
    pub indexing: Reading<bool>,
    /// VideoToolbox encodes or decodes.
    pub video: Reading<bool>,
    /// A camera or microphone is in use.
    pub capture: Reading<bool>,
    /// The screen is locked.
    pub locked: Reading<bool>,
    /// Seconds since the last keyboard, pointer or touch input.
    pub idle_s: Reading<u64>,
}

impl Activity {
    /// Whether a machine is known to be unattended.
    pub fn is_unattended(&self) -> bool {
        let is_idle = |idle_s: u64| idle_s > PRESENT_S;
        self.locked.value() == Some(true) || self.idle_s.value().is_some_and(is_idle)
    }
}
