//! The versioned settings that the cluster agrees on: where the state keeps each, and the command that changes it.

use pomona_common::{Aliases, Fallbacks, KnobSet, SamplingOverrides, SloSet, Truncation, Versioned};
use pomona_decide::{ClusterState, Command, Revision, Sets};

pub(crate) trait Setting: Versioned + Default {
    fn sets(state: &ClusterState) -> &Sets<Self>;
    fn with_version(self, version: u64) -> Self;
    fn command(revision: Revision<Self>) -> Command;
}

macro_rules! settings {
    ($($setting:ty: $field:ident, $command:ident;)*) => {
        $(impl Setting for $setting {
            fn sets(state: &ClusterState) -> &Sets<Self> {
                &state.$field
            }

            fn with_version(mut self, version: u64) -> Self {
                self.version = version;
                self
            }

            fn command(revision: Revision<Self>) -> Command {
                Command::$command(revision)
            }
        })*
    };
}

// Type: field of the state, variant of `Command`.
settings! {
    KnobSet: knobs, SetKnobs;
    Fallbacks: fallbacks, SetFallbacks;
    SloSet: slos, SetSlos;
    Aliases: aliases, SetAliases;
    SamplingOverrides: sampling, SetSampling;
    Truncation: truncation, SetTruncation;
}
