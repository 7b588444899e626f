//! The released layout of the state folder, and the rule for the node's id.

use std::fs;
use std::path::Path;

use pomona_common::state_folder::node_entry;
use pomona_common::{ClusterId, NodeId, StateFolder};

const OWN: NodeId = NodeId::from_bits(1);
const JOINED: NodeId = NodeId::from_bits(2);

/// A new state folder with these files.
fn state_with(test: &str, files: &[(&str, &[u8])]) -> StateFolder {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join("state_folder").join(test);
    let _ = fs::remove_dir_all(&root);

    for (name, content) in files {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    StateFolder::new(root)
}

#[test]
fn the_layout_is_the_released_one() {
    let state = StateFolder::new("/state");
    let layout = [
        (state.config_file(), "config.toml"),
        (state.admin_socket(), "admin.sock"),
        (state.kv_sockets(), "run"),
        (state.tuning(), "tuning"),
        (state.network_check(), "network-check.json"),
        (state.clock_jumps(), "clock"),
        (state.sign_in_page(), "page.html"),
        (state.sign_in_invitations(), "invitations"),
        (state.dashboard_sessions(), "sessions"),
        (state.service_log("node"), "node.log"),
        (state.running_settings("coordinator"), "running-coordinator.json"),
        (state.blobs(), "blobs"),
        (state.coordinator_blobs(), "blobs/coordinator"),
        (state.node_blobs(), "blobs/node"),
        (state.authority(), "cluster"),
        (state.authority_key(), "cluster/ca.key"),
        (state.authority_cluster_id(), "cluster/cluster"),
        (state.coordinator_number(), "cluster/number"),
        (state.coordinator_tls_record(), "cluster/listen-tls"),
        (state.has_run_marker(), "cluster/has-run"),
        (state.lost_state_record(), "cluster/lost-state"),
        (state.coordinator(), "coordinator"),
        (state.raft_log(), "coordinator/log.redb"),
        (state.raft_state(), "coordinator/state.redb"),
        (state.raft_marker(), "coordinator/marker"),
        (state.database_copies(), "coordinator/copy"),
        (state.ledger(), "coordinator/ledger"),
        (state.coordinator_usage(), "coordinator/usage"),
        (state.had_key_marker(), "coordinator/had-key"),
        (state.own_node_endpoint(), "coordinator/own-node.json"),
        (state.node(), "node"),
        (state.own_id(), "node/id"),
        (state.join_key(), "node/join.key"),
        (state.membership(), "node/membership"),
        (state.membership_cluster_id(), "node/membership/cluster"),
        (state.store_only_marker(), "node/store-only"),
        (state.models(), "node/models"),
        (state.had_model_marker(), "node/had-model"),
        (state.engine_check(), "node/engine-selftest.json"),
        (state.node_tls_record(), "node/listen-tls"),
        (state.node_usage(), "node/usage"),
        (state.node().join(node_entry::GPU_LEASE), "node/gpu.json"),
        (state.node().join(node_entry::KV_CACHE), "node/kv-cache"),
        (state.unpacked_backup(), "restore.partial"),
        (state.staged_join(ClusterId::from_bits(10)), "joining-0000000000000000000000000000000a"),
        (state.former_cluster(7), "former-cluster-7"),
        (state.former_coordinator(7), "former-coordinator-7"),
        (state.before_update(), "before-update"),
        (state.kept_update(7), "before-update-7"),
        (state.update_log(), "update.log"),
        (state.private_node_log(), "log"),
    ];
    for (path, released) in layout {
        assert_eq!(path.to_str().unwrap(), format!("/state/{released}"));
    }
}

#[test]
fn relative_paths_are_the_names_in_a_backup() {
    assert_eq!(StateFolder::relative().own_id().to_str(), Some("node/id"));
}

#[test]
fn a_top_level_entry_leads_back_to_its_state_folder() {
    for state in [StateFolder::new("/state"), StateFolder::new("a/b"), StateFolder::relative()] {
        assert_eq!(StateFolder::containing(&state.node()), state);
    }
}

#[test]
fn the_joined_id_comes_before_the_own_id() {
    let (own, joined) = (OWN.to_string(), JOINED.to_string());
    let files = [("node/id", own.as_bytes()), ("node/membership/node", joined.as_bytes())];

    assert_eq!(state_with("both", &files).node_id(), Some(JOINED));
    assert_eq!(state_with("own", &files[..1]).node_id(), Some(OWN));
    assert_eq!(state_with("joined", &files[1..]).node_id(), Some(JOINED));
}

#[test]
fn a_machine_has_no_id_until_its_node_writes_one() {
    let state = state_with("missing", &[]);
    assert_eq!(state.node_id(), None);

    fs::create_dir_all(state.membership()).unwrap();
    assert_eq!(state.node_id(), None);

    // An editor adds a line's end.
    fs::write(state.own_id(), format!("{OWN}\n")).unwrap();
    assert_eq!(state.node_id(), Some(OWN));
}

#[test]
fn an_empty_or_damaged_file_counts_as_missing() {
    let (own, joined) = (OWN.to_string(), JOINED.to_string());
    let doubled = joined.repeat(2);
    let contents: [&[u8]; 6] =
        [b"", b"\n", &joined.as_bytes()[1..], doubled.as_bytes(), &[0; 32], &[0xff; 32]];

    for damaged in contents {
        let alone = state_with("damaged", &[("node/id", damaged)]);
        assert_eq!(alone.node_id(), None, "{damaged:?}");

        let member = state_with("damaged", &[("node/id", own.as_bytes()), ("node/membership/node", damaged)]);
        assert_eq!(member.node_id(), Some(OWN), "{damaged:?}");
    }
}
