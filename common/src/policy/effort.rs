//! Reasoning efforts that can be a model's default.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The discriminants are stored and sent, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Effort {
    None = 0,
    Minimal = 1,
    Low = 2,
    Medium = 3,
    High = 4,
    Xhigh = 5,
    Max = 6,
}

impl Effort {
    /// The field's name in requests, templates and overrides.
    pub const FIELD: &str = "reasoning_effort";
    pub const ALL: [Self; 7] =
        [Self::None, Self::Minimal, Self::Low, Self::Medium, Self::High, Self::Xhigh, Self::Max];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Minimal => "minimal",
            Self::Low => "low",
            Self::Medium => "medium",
            Self::High => "high",
            Self::Xhigh => "xhigh",
            Self::Max => "max",
        }
    }

    pub(crate) fn to_number(self) -> f64 {
        f64::from(self as u8)
    }

    pub(crate) fn from_number(number: f64) -> Option<Self> {
        Self::ALL.into_iter().find(|effort| effort.to_number().to_bits() == number.to_bits())
    }
}

impl fmt::Display for Effort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Effort {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|effort| effort.as_str().eq_ignore_ascii_case(word));
        known.ok_or_else(|| {
            format!("`{}` must be one of {}", Self::FIELD, Self::ALL.map(Self::as_str).join(", "))
        })
    }
}
