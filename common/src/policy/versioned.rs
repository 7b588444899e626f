//! Versioned settings of a cluster, of which the newest is in force.

use crate::policy::alias::Aliases;
use crate::policy::fallback::Fallbacks;
use crate::policy::knobs::KnobSet;
use crate::policy::sampling_overrides::SamplingOverrides;
use crate::policy::slo::SloSet;
use crate::policy::truncation::Truncation;

pub trait Versioned: Clone + PartialEq {
    const NAME: &'static str;
    /// The subcommand that shows it.
    const SHOWN_BY: &'static str;

    /// Counts what was agreed on, from 1.
    fn version(&self) -> u64;
}

impl Versioned for KnobSet {
    const NAME: &'static str = "knobs";
    const SHOWN_BY: &'static str = "knobs show";

    fn version(&self) -> u64 {
        self.version
    }
}

impl Versioned for Fallbacks {
    const NAME: &'static str = "fallback";
    const SHOWN_BY: &'static str = "fallback show";

    fn version(&self) -> u64 {
        self.version
    }
}

impl Versioned for SloSet {
    const NAME: &'static str = "slo";
    const SHOWN_BY: &'static str = "slo show";

    fn version(&self) -> u64 {
        self.version
    }
}

impl Versioned for SamplingOverrides {
    const NAME: &'static str = "sampling";
    const SHOWN_BY: &'static str = "model sampling";

    fn version(&self) -> u64 {
        self.version
    }
}

impl Versioned for Truncation {
    const NAME: &'static str = "truncation";
    const SHOWN_BY: &'static str = "model truncate";

    fn version(&self) -> u64 {
        self.version
    }
}

impl Versioned for Aliases {
    const NAME: &'static str = "aliases";
    const SHOWN_BY: &'static str = "model alias";

    fn version(&self) -> u64 {
        self.version
    }
}
