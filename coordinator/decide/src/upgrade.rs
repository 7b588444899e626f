//! Rolling updates of coordinators. Commands and states carry the version that their content needs, and a command is
//! written only once every coordinator can read it.

use pomona_common::SamplingOverrides;

use crate::batch_command::BatchCommand;
use crate::command::Command;
use crate::records::batches::BatchBook;
use crate::records::membership::Operators;
use crate::sets::Sets;
use crate::state::ClusterState;

/// Stored version of 0.1.0, which every coordinator reads.
const FIRST_RELEASED: u8 = 12;
/// Stored version that brought sampling overrides.
const SAMPLING_SINCE: u8 = 15;
const EFFORTS_SINCE: u8 = 21;

impl Command {
    /// Version that is needed to read it.
    pub fn since(&self) -> u8 {
        // No wildcard: a new command has to name its version.
        match self {
            Command::Found(_)
            | Command::AdmitNode { .. }
            | Command::MakeToken { .. }
            | Command::RevokeToken(_)
            | Command::ConsumeToken { .. }
            | Command::ApproveNode(_)
            | Command::RevokeNode { .. }
            | Command::RenameNode { .. }
            | Command::AddModel(_)
            | Command::RemoveModel(_)
            | Command::SetPlan(_)
            | Command::RecordKills { .. }
            | Command::AnnounceCoordinator { .. }
            | Command::RemoveCoordinator(_)
            | Command::Replan { .. }
            | Command::SetPolicy { .. }
            | Command::SetAvailability { .. }
            | Command::UseModels { .. }
            | Command::OpenToken { .. }
            | Command::SetLease { .. }
            | Command::Evict { .. }
            | Command::EndLease { .. }
            | Command::DoubtNode(_)
            | Command::TrustNode(_)
            | Command::Shed { .. }
            | Command::SetComfort { .. }
            | Command::SetKnobs(_)
            | Command::PassGate(_)
            | Command::CountKills { .. }
            | Command::CloseTicket(_)
            | Command::ForgiveKills { .. }
            | Command::MakeKey { .. }
            | Command::RotateKey { .. }
            | Command::ChangeKey { .. }
            | Command::RevokeKey(_)
            | Command::ChargeKeys { .. }
            | Command::SetFallbacks(_)
            | Command::ApproveCloud { .. }
            | Command::RevokeCloud(_)
            | Command::SetPrivate { .. }
            | Command::SetBudget { .. }
            | Command::ReserveSpill(_)
            | Command::SettleSpill { .. }
            | Command::SetSlos(_)
            | Command::Unload { .. } => FIRST_RELEASED,
            Command::SetAliases(_) => 13,
            Command::SetRole { .. } => 14,
            Command::SetSampling(made) => sampling_since(&made.set),
            Command::GrantOperator { .. }
            | Command::RevokeOperator { .. }
            | Command::OpenOperatorToken { .. }
            | Command::SetOwnDrain { .. }
            | Command::NoOp => 16,
            Command::Batch(command) if matches!(**command, BatchCommand::DropSegments(_)) => 19,
            Command::Batch(_) => 17,
            Command::OpenMultiUseToken { .. } | Command::SetDial { .. } => 18,
            Command::UpdateModel(_)
            | Command::SetTruncation(_)
            | Command::BeginEpoch { .. }
            | Command::ReadmitNode { .. }
            | Command::RetireCoordinator { .. }
            | Command::GiveBatchesToCoordinator(_) => 19,
            Command::StopModel { .. } | Command::ResumeModel { .. } => 20,
            Command::GrantFormerCoordinator { .. } => 21,
            Command::SkipCoordinatorNumbers { .. } => 22,
            Command::CapUses { .. } | Command::ProlongKey { .. } => 23,
            Command::Audited(audited) => audited.command.since(),
        }
    }

    fn retires(&self, coordinator: u64) -> bool {
        match self {
            Command::Audited(audited) => audited.command.retires(coordinator),
            other => matches!(other, Command::RetireCoordinator { number, .. } if *number == coordinator),
        }
    }
}

impl ClusterState {
    /// Version that is needed to read it.
    pub fn since(&self) -> u8 {
        let of_sampling = self.sampling.0.iter().map(|made| sampling_since(&made.set));
        of_sampling.fold(self.since_without_sampling(), u8::max)
    }

    fn since_without_sampling(&self) -> u8 {
        if !self.skipped_coordinators.is_empty() {
            22
        } else if !self.stops.is_empty() {
            20
        } else if !self.versions.is_empty()
            || !self.former_coordinators.is_empty()
            || self.truncation != Sets::default()
            || self.epoch > 0
        {
            19
        } else if !self.token_uses.is_empty() || !self.dials.is_empty() {
            18
        } else if self.batches != BatchBook::default() {
            17
        } else if self.operators != Operators::default() {
            16
        } else if self.aliases != Sets::default() {
            13
        } else {
            FIRST_RELEASED
        }
    }
}

/// Sampling fields are stored by name, and a coordinator cannot decode a set with a name that it does not know.
fn sampling_since(set: &SamplingOverrides) -> u8 {
    let least = if set.efforts.is_empty() { SAMPLING_SINCE } else { EFFORTS_SINCE };
    let fields = set.models.values().flat_map(|values| values.fields());
    fields.map(sampling_field_since).fold(least, u8::max)
}

/// A field without a version here gets one that no coordinator reads.
fn sampling_field_since(field: &str) -> u8 {
    match field {
        "temperature" | "top_p" | "top_k" | "min_p" => SAMPLING_SINCE,
        "repetition_penalty" | "presence_penalty" | "frequency_penalty" => SAMPLING_SINCE,
        _ => u8::MAX,
    }
}

/// Why a command is not written yet: another coordinator could not read it. `others` are their numbers and the versions
/// that they reported last, if any. A state that already needs such a program allows the command.
pub fn too_new(
    command: &Command,
    state: &ClusterState,
    others: impl IntoIterator<Item = (u64, Option<u16>)>,
) -> Option<String> {
    if state.since() >= command.since() {
        return None;
    }
    let since = u16::from(command.since());
    // A coordinator that is lost need not read its own removal.
    let mut others =
        others.into_iter().filter(|(number, version)| version.is_some() || !command.retires(*number));
    let (number, version) = others.find(|(_, version)| version.is_none_or(|version| version < since))?;
    Some(match version {
        Some(_) => {
            format!(
                "coordinator {number} runs an older program that does not support this change: update it first"
            )
        }
        None => format!(
            "coordinator {number} was not seen since this one was started, and may run an older program that does not support this change: start it, or remove it with `pomona coordinator remove`"
        ),
    })
}

#[cfg(test)]
mod tests {
    use pomona_common::{Aliases, Effort, NodeId, SamplingDefaults};

    use super::*;
    use crate::sets::Revision;

    #[test]
    fn new_command_waits_until_all_coordinators_upgrade() {
        let aliases = Revision { set: Aliases::default(), by: "admin".into(), at_s: 1 };
        let new = Command::SetAliases(aliases.clone());
        let mut state = ClusterState::default();
        assert_eq!(too_new(&new, &state, [(2, Some(13)), (3, Some(14))]), None);
        for (version, what) in [(Some(12), "runs an older program"), (None, "was not seen")] {
            let refused = too_new(&new, &state, [(2, Some(13)), (3, version)]);
            let refused = refused.unwrap_or_default();
            assert!(refused.contains("coordinator 3") && refused.contains(what), "{refused}");
        }
        let old = Command::ApproveNode(NodeId::from_bits(1));
        assert_eq!(too_new(&old, &state, [(2, Some(12)), (3, None)]), None);
        state.aliases.0.push_back(aliases);
        assert_eq!(too_new(&new, &state, [(2, Some(13)), (3, None)]), None);
        let sampling =
            Command::SetSampling(Revision { set: SamplingOverrides::default(), by: "admin".into(), at_s: 1 });
        assert!(too_new(&sampling, &state, [(2, Some(14))]).is_some());
        assert_eq!(too_new(&sampling, &state, [(2, Some(15))]), None);
    }

    #[test]
    fn a_key_is_prolonged_only_once_no_coordinator_runs_0_9_0() {
        let id = pomona_common::KeyId::from_bits(1);
        let prolong = Command::ProlongKey { id, terms: Box::default(), expires_s: 9 };
        let state = ClusterState::default();

        assert!(too_new(&prolong, &state, [(2, Some(22))]).is_some());
        assert_eq!(too_new(&prolong, &state, [(2, Some(23))]), None);
    }

    #[test]
    fn a_new_sampling_field_has_a_stored_version_of_its_own() {
        // Never add to this list: the coordinators of versions 15 to 22 know only these names.
        let released = "temperature top_p top_k min_p repetition_penalty presence_penalty frequency_penalty";

        for field in SamplingDefaults::FIELDS {
            let mut values = SamplingDefaults::default();
            values.set(field, SamplingDefaults::built_in().get(field).unwrap()).unwrap();
            let set =
                SamplingOverrides { models: [("m".parse().unwrap(), values)].into(), ..Default::default() };
            let revision = Revision { set, by: "admin".into(), at_s: 1 };
            let mut state = ClusterState::default();
            state.sampling.0.push_back(revision.clone());

            let is_released = released.split(' ').any(|name| name == field);
            for since in [Command::SetSampling(revision).since(), state.since()] {
                let is_right = if is_released { since == 15 } else { since > 22 };
                assert!(
                    is_right && since <= pomona_wire::stored::VERSION,
                    "give `{field}` a new stored version in `sampling_field_since`"
                );
            }
        }
    }

    #[test]
    fn an_effort_needs_version_21_as_long_as_the_history_has_it() {
        let revision = |set| Revision { set, by: "admin".into(), at_s: 1 };
        let efforts = [("m".parse().unwrap(), Effort::Low)].into();
        let with_effort = revision(SamplingOverrides { efforts, ..SamplingOverrides::default() });
        let (command, mut state) = (Command::SetSampling(with_effort.clone()), ClusterState::default());
        assert!(too_new(&command, &state, [(2, Some(20))]).is_some());
        assert_eq!(too_new(&command, &state, [(2, Some(21))]), None);
        state.sampling.0.extend([with_effort, revision(SamplingOverrides::default())]);
        assert_eq!(state.since(), 21);
    }
}
