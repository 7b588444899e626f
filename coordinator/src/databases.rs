//! Creates a coordinator's databases at its first start, and never again. With new ones it would vote as if it had
//! acknowledged nothing, and could elect a leader that lacks a revocation.

use std::fs;

use pomona_common::{StateFolder, durable};
use pomona_link::coordinator_credentials;
use pomona_raft::{RaftError, Replica};

use crate::error::{CoordinatorError, LostState, state_error};
use crate::membership::authority::FOUNDER;

/// The contents of the marker while the cluster has no other coordinator.
const ALONE: &str = "alone";

/// Whether the coordinator may have had databases. Versions up to 0.8.0 wrote no marker. There the founder got its
/// number after its first entry, and the others when they joined.
pub(crate) fn has_run(state: &StateFolder) -> Result<bool, CoordinatorError> {
    let has_number = coordinator_credentials::read_number(&state.authority())?.is_some();
    let is_new = coordinator_credentials::is_new(&state.authority());

    Ok(state.has_run_marker().exists() || (has_number && !is_new))
}

/// Versions up to 0.7.0 did not mark a join as new, so only the cluster knows that such a coordinator has never run.
async fn is_first_start(
    state: &StateFolder,
    has_never_been_member: impl AsyncFnOnce(u64) -> bool,
) -> Result<bool, CoordinatorError> {
    if !has_run(state)? {
        return Ok(true);
    }

    let is_unknown = !state.has_run_marker().exists() && !state.raft_state().exists();
    Ok(match coordinator_credentials::read_number(&state.authority())? {
        Some(number) if is_unknown && number != FOUNDER => has_never_been_member(number).await,
        _ => false,
    })
}

/// Can be repeated after an interruption, because the marker comes last.
pub(crate) async fn create_at_first_start(
    state: &StateFolder,
    has_never_been_member: impl AsyncFnOnce(u64) -> bool,
) -> Result<(), CoordinatorError> {
    if !is_first_start(state, has_never_been_member).await? {
        return Ok(());
    }

    let (folder, marker) = (state.coordinator(), state.has_run_marker());
    let made =
        fs::create_dir_all(&folder).and_then(|()| folder.ancestors().take(2).try_for_each(durable::sync));
    made.map_err(state_error(&folder))?;
    pomona_raft::create_databases(&folder)?;

    durable::write(&marker, "").map_err(state_error(&marker))
}

/// Notes in the marker whether there are other coordinators, since the remedy for lost databases depends on that.
pub(crate) async fn keep_marker_current(state: StateFolder, replica: Replica) {
    let (marker, mut known) = (state.has_run_marker(), replica.state());
    let mut written = fs::read_to_string(&marker).ok();

    while known.changed().await.is_ok() {
        let is_alone = replica.known().coordinators.keys().eq([&replica.number()]);
        let contents = if is_alone { ALONE } else { "" };
        if written.replace(contents.to_owned()).as_deref() == Some(contents) {
            continue;
        }

        let marker = marker.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || durable::write(&marker, contents)).await {
            tracing::warn!(%error, "cannot record that this coordinator has run: check the disk");
        }
    }
}

/// Gives a lost database its remedy, and records it for commands: a service's error reaches only its log.
pub(crate) fn explain(state: &StateFolder, error: RaftError) -> CoordinatorError {
    if !matches!(error, RaftError::Lost { .. }) {
        return error.into();
    }

    // On a full disk the error itself still says everything.
    let _ = durable::write(&state.lost_state_record(), error.to_string());
    CoordinatorError::Lost(with_remedy(state, error.to_string()))
}

/// The loss that kept this machine's coordinator from its last start.
pub fn lost_state(state: &StateFolder) -> Option<LostState> {
    let problem = fs::read_to_string(state.lost_state_record()).ok()?;
    Some(with_remedy(state, problem))
}

/// Whether the databases are still lost: the user may have put them back since the last start.
pub fn is_still_lost(state: &StateFolder) -> bool {
    state.lost_state_record().exists()
        && matches!(pomona_raft::stored_log_end(&state.coordinator()), Err(RaftError::Lost { .. }))
}

fn with_remedy(state: &StateFolder, problem: String) -> LostState {
    let number = coordinator_credentials::read_number(&state.authority()).ok().flatten().unwrap_or(FOUNDER);
    let was_alone = fs::read_to_string(state.has_run_marker()).is_ok_and(|contents| contents == ALONE);

    // Without `recover`, the backup of a cluster with several coordinators would wait for the lost ones.
    let restore = "run `pomona down`, `pomona restore FILE` with the latest backup and `pomona coordinator recover`, \
        start Pomona again, and repeat the revocations since that backup";
    let repair = if was_alone {
        restore.to_owned()
    } else {
        format!(
            "replace this coordinator: run `pomona coordinator remove {number}` and `pomona coordinator add` on another \
             one's machine, then `pomona down` and the printed line here. If the others have no quorum without this \
             one, first stop one of them for `pomona coordinator recover`. If no other is left, {restore}"
        )
    };

    let remedy =
        format!("{repair}. Until then `pomona node` serves this machine's models. {}", new_start(state));
    LostState { problem, remedy }
}

/// The last resort, which leaves the node's folder and its models in place.
fn new_start(state: &StateFolder) -> String {
    // A node that has joined would go on dialling the lost cluster.
    let leave = if state.has_joined() { ", run `pomona leave --force`" } else { "" };

    format!(
        "Without a backup or another coordinator, move {} and {} away{leave}, and start Pomona: the new cluster keeps \
         this machine's models, but the keys and members are lost",
        state.authority().display(),
        state.coordinator().display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state folder with these files. `number` is the coordinator's.
    fn folder_with(number: Option<u64>, files: &[&str]) -> (tempfile::TempDir, StateFolder) {
        let root = tempfile::tempdir().unwrap();
        let state = StateFolder::new(root.path());
        fs::create_dir(state.authority()).unwrap();

        for file in files.iter().map(|file| root.path().join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "").unwrap();
        }
        if let Some(number) = number {
            coordinator_credentials::write_number(&state.authority(), number).unwrap();
        }
        (root, state)
    }

    #[tokio::test]
    async fn only_a_first_start_creates_databases_in_the_folders_of_any_release() {
        // The cluster has never had coordinator 3 as a member.
        for (case, number, files, is_first) in [
            ("a founder", None, &[][..], true),
            ("an interrupted founder", None, &["coordinator/log.partial", "coordinator/marker"], true),
            ("has joined", Some(2), &["cluster/new"], true),
            ("has joined with 0.7.0", Some(3), &[], true),
            ("the same, interrupted", Some(3), &["coordinator/log.redb", "coordinator/state.partial"], true),
            ("has run, but reached no other", Some(3), &["cluster/new", "cluster/has-run"], false),
            ("a founder of any release", Some(1), &[], false),
            ("has run with 0.8.0, or an update was rolled back", Some(2), &[], false),
        ] {
            let (_root, state) = folder_with(number, files);
            create_at_first_start(&state, async |number| number != 2).await.unwrap();

            assert_eq!(state.raft_state().exists(), is_first, "{case}");
            assert!(has_run(&state).unwrap(), "{case}");
        }
    }

    #[test]
    fn databases_that_were_put_back_are_not_lost() {
        let (_root, state) = folder_with(Some(1), &["cluster/lost-state", "coordinator/own-node.json"]);
        assert!(is_still_lost(&state));

        pomona_raft::create_databases(&state.coordinator()).unwrap();
        assert!(!is_still_lost(&state));
    }

    #[test]
    fn only_a_lost_database_is_recorded_and_only_a_coordinator_with_peers_can_be_replaced() {
        let (_root, state) = folder_with(Some(3), &["cluster/has-run"]);
        explain(&state, RaftError::NoLeader);
        assert!(lost_state(&state).is_none());

        explain(&state, RaftError::Lost { file: "log.redb".into(), problem: "is empty" });
        let lost = lost_state(&state).unwrap();
        assert!(
            lost.problem == "log.redb is empty" && lost.remedy.contains("coordinator remove 3"),
            "{lost}"
        );

        fs::write(state.has_run_marker(), ALONE).unwrap();
        let lost = lost_state(&state).unwrap();
        assert!(lost.remedy.contains("pomona restore") && !lost.remedy.contains("remove"), "{lost}");
    }

    #[test]
    fn every_remedy_recovers_after_a_restore_and_moves_only_the_coordinators_folders() {
        for (marker, files, has_joined) in [
            (ALONE, &["cluster/lost-state"][..], false),
            ("", &["cluster/lost-state"], false),
            (ALONE, &["cluster/lost-state", "node/membership/cluster"], true),
        ] {
            let (_root, state) = folder_with(Some(1), files);
            fs::write(state.has_run_marker(), marker).unwrap();
            let remedy = lost_state(&state).unwrap().remedy;

            let (_, after_restore) = remedy.split_once("`pomona restore FILE`").unwrap();
            let (with_backup, without) = after_restore.split_once("Without a backup").unwrap();
            assert!(with_backup.contains("`pomona coordinator recover`"), "{remedy}");

            let (authority, databases) = (state.authority(), state.coordinator());
            let folders = format!("move {} and {} away", authority.display(), databases.display());
            assert!(without.contains(&folders), "{remedy}");
            assert_eq!(without.contains("`pomona leave --force`"), has_joined, "{remedy}");
        }
    }
}
