//! The versioned settings that the cluster agrees on: where the state keeps each, the command that changes it, and the
//! message that brings it to nodes.

use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{Aliases, Fallbacks, KnobSet, SamplingOverrides, SloSet, Truncation, Versioned};
use pomona_decide::{ClusterState, Command, Revision, Sets};

pub(crate) trait Setting: Versioned + Default {
    fn sets(state: &ClusterState) -> &Sets<Self>;
    fn with_version(self, version: u64) -> Self;
    fn command(revision: Revision<Self>) -> Command;
    fn into_message(self) -> CoordinatorMessage;
}

macro_rules! settings {
    ($($setting:ty: $field:ident, $command:ident, $message:ident;)*) => {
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

            fn into_message(self) -> CoordinatorMessage {
                CoordinatorMessage::$message(Box::new(self))
            }
        })*

        /// Names of the settings that have a version in force.
        pub(crate) fn agreed_names(state: &ClusterState) -> impl Iterator<Item = String> {
            let names = [$(state.$field.current().map(|_| <$setting>::NAME)),*];
            names.into_iter().flatten().map(str::to_owned)
        }
    };
}

// Type: field of the state, variant of `Command`, variant of `CoordinatorMessage`.
settings! {
    KnobSet: knobs, SetKnobs, Knobs;
    Fallbacks: fallbacks, SetFallbacks, Fallbacks;
    SloSet: slos, SetSlos, Slos;
    Aliases: aliases, SetAliases, Aliases;
    SamplingOverrides: sampling, SetSampling, Sampling;
    Truncation: truncation, SetTruncation, Truncation;
}
