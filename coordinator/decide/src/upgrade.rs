//! Rolling updates of coordinators. A command names the stored version that it needs, and is written only once every
//! coordinator can read it.

use crate::command::Command;

/// A coordinator that reads less gets no session, so commands up to this version wait for none.
const READ_BY_ALL: u8 = 23;

impl Command {
    /// Version that is needed to read it.
    #[expect(clippy::too_many_lines, reason = "a table with one line for each variant")]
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
            | Command::Unload { .. }
            | Command::SetAliases(_)
            | Command::SetRole { .. }
            | Command::GrantOperator { .. }
            | Command::RevokeOperator { .. }
            | Command::OpenOperatorToken { .. }
            | Command::SetOwnDrain { .. }
            | Command::NoOp
            | Command::Batch(_)
            | Command::OpenMultiUseToken { .. }
            | Command::SetDial { .. }
            | Command::UpdateModel(_)
            | Command::SetTruncation(_)
            | Command::BeginEpoch { .. }
            | Command::ReadmitNode { .. }
            | Command::RetireCoordinator { .. }
            | Command::GiveBatchesToCoordinator(_)
            | Command::StopModel { .. }
            | Command::ResumeModel { .. }
            | Command::GrantFormerCoordinator { .. }
            | Command::SkipCoordinatorNumbers { .. }
            | Command::CapUses { .. }
            | Command::ProlongKey { .. } => READ_BY_ALL,
            Command::MarkUnpublished(_) => 24,
            Command::RetireModel(_) => 25,
            Command::SetSampling(made) => {
                let fields = made.set.models.values().flat_map(|values| values.fields());
                fields.map(sampling_field_since).fold(READ_BY_ALL, u8::max)
            }
            Command::Audited(audited) => audited.command.since(),
        }
    }
}

/// Sampling fields are stored by name, and a coordinator cannot decode a name that it does not know. A field without a
/// version here gets one that no coordinator reads.
fn sampling_field_since(field: &str) -> u8 {
    match field {
        "temperature" | "top_p" | "top_k" | "min_p" => READ_BY_ALL,
        "repetition_penalty" | "presence_penalty" | "frequency_penalty" => READ_BY_ALL,
        _ => u8::MAX,
    }
}

/// Why a command that needs version `since` is not written yet: another coordinator could not read it. `others` are
/// their numbers and the versions that they reported last, if any.
pub fn too_new(since: u8, others: impl IntoIterator<Item = (u64, Option<u16>)>) -> Option<String> {
    if since <= READ_BY_ALL {
        return None;
    }
    let lacks_it = |(_, version): &(u64, Option<u16>)| version.is_none_or(|version| version < since.into());
    let (number, version) = others.into_iter().find(lacks_it)?;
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
    use pomona_common::SamplingDefaults;
    use pomona_wire::stored;

    use super::*;

    #[test]
    fn a_new_command_waits_until_every_coordinator_reads_it() {
        assert_eq!(too_new(24, [(2, Some(24)), (3, Some(25))]), None);
        for (version, cause) in [(Some(23), "runs an older program"), (None, "was not seen")] {
            let refused = too_new(24, [(2, Some(24)), (3, version)]).unwrap();
            assert!(refused.contains("coordinator 3") && refused.contains(cause), "{refused}");
        }
    }

    #[test]
    fn a_command_that_all_peers_read_waits_for_no_absent_coordinator() {
        assert_eq!(READ_BY_ALL, stored::OLDEST_PEER);
        assert_eq!(too_new(Command::NoOp.since(), [(2, None)]), None);
    }

    #[test]
    fn a_new_sampling_field_has_a_stored_version_of_its_own() {
        // Never add to this list: the coordinators of version 23 know only these names.
        let released = "temperature top_p top_k min_p repetition_penalty presence_penalty frequency_penalty";

        for field in SamplingDefaults::FIELDS {
            let since = sampling_field_since(field);
            let is_released = released.split(' ').any(|name| name == field);
            assert!(
                is_released == (since == READ_BY_ALL) && since <= stored::VERSION,
                "give `{field}` a new stored version in `sampling_field_since`"
            );
        }
    }
}
