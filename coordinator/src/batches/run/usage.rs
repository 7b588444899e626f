//! Brings the usage records of committed lines into the ledgers. A ledger stores equal records once, so any of this
//! may be repeated.

use std::io;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pomona_batch::StoredLine;
use pomona_common::{BatchOwner, MachineRole};
use pomona_decide::{ClusterState, JobRecord, JobTotals};
use pomona_ledger::Record;
use tokio::task::spawn_blocking;

use super::context::{Context, RunError};
use crate::coordinators::raft_link;

/// Records in one write and in one call: under a megabyte.
const PAGE_RECORDS: usize = 1000;

/// The part of a job's totals that one line makes up, by the ledger's rules.
pub(super) fn line_totals(succeeded: bool, record: Option<&str>, state: &ClusterState) -> JobTotals {
    let counts =
        JobTotals { succeeded: succeeded.into(), failed: (!succeeded).into(), ..JobTotals::default() };
    let Some(record) = record.and_then(|line| serde_json::from_str::<Record>(line).ok()) else {
        return counts;
    };
    let totals = record.totals(|node| {
        let node = state.nodes.get(&node);
        node.is_some_and(|node| node.role == MachineRole::Rented)
    });
    JobTotals {
        prompt_tokens: totals.tokens.prompt,
        cached_tokens: totals.tokens.cached,
        completion_tokens: totals.tokens.completion,
        joules: totals.joules,
        own_joules: totals.own_joules,
        metered_tokens: totals.metered_tokens.total(),
        lines_by_node: record.node().map(|node| (node, 1)).into_iter().collect(),
        ..counts
    }
}

/// Adds records to the ledgers of a majority of coordinators, this one included. The others would fetch them only
/// after seconds, and a job's segments are gone with its end.
pub(super) async fn store(context: &Context, owner: BatchOwner, records: &[String]) -> io::Result<()> {
    let sender = match owner {
        BatchOwner::Key(_) => None,
        BatchOwner::Keyless(ingress) => Some(ingress),
    };
    for page in records.chunks(PAGE_RECORDS) {
        let lines = page.to_vec();
        let own = context.peers.ledger().call(move |ledger| ledger.add_records(lines, sender));
        let (own, others) = tokio::join!(own, send_to_peers(context, page));
        own.and(others)?;
    }
    Ok(())
}

async fn send_to_peers(context: &Context, records: &[String]) -> io::Result<()> {
    let state = context.replica().known();
    let mut missing = state.coordinators.len() / 2;
    if missing == 0 {
        return Ok(());
    }
    let body = serde_json::to_vec(records)?;
    let mut calls = FuturesUnordered::new();
    for number in state.coordinators.keys() {
        if let Some(session) = context.peers.session(*number) {
            let body = &body;
            calls.push(async move { raft_link::call(&session, raft_link::RECORDS_CODE, body).await });
        }
    }
    while let Some(answer) = calls.next().await {
        missing -= usize::from(answer.is_ok());
        if missing == 0 {
            return Ok(());
        }
    }
    Err(io::Error::other("too few coordinators have stored them"))
}

/// Stores the records of all of a job's segments, which an earlier leader may have left out.
pub(super) async fn replay(context: &Context, job: &JobRecord) -> Result<(), RunError> {
    for segment in &job.segments {
        let file = Arc::new(context.blobs.open(&segment.blob).await?);
        let mut reader = file.clone();
        let lines = spawn_blocking(move || pomona_batch::scan(&mut reader)).await??;
        for page in lines.chunks(PAGE_RECORDS) {
            let (mut reader, page) = (file.clone(), page.to_vec());
            let records = spawn_blocking(move || read_records(&page, &mut reader)).await??;
            store(context, job.spec.owner, &records).await?;
        }
    }
    Ok(())
}

fn read_records(lines: &[StoredLine], segment: &mut (impl io::Read + io::Seek)) -> io::Result<Vec<String>> {
    let mut records = Vec::new();
    for line in lines {
        let usage = line.read_usage(segment)?;
        if !usage.is_empty() {
            records.push(String::from_utf8(usage).map_err(io::Error::other)?);
        }
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use pomona_common::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn totals_count_tokens_nodes_and_measured_energy() {
        let (state, node) = (ClusterState::default(), NodeId::from_bits(7));
        let mut totals = line_totals(false, None, &state);
        for source in ["battery", "scripted"] {
            let answer = json!({
                "prompt_tokens": 10, "cached_tokens": 4, "completion_tokens": 5,
                "node": node, "joules": 2.5, "power_source": source,
            });
            let record = json!({
                "at_ms": 0, "model": "m", "class": "batch", "outcome": "finished", "answers": [answer],
            });
            totals.add(&line_totals(true, Some(&record.to_string()), &state));
        }
        let expected = JobTotals {
            succeeded: 2,
            failed: 1,
            prompt_tokens: 20,
            cached_tokens: 8,
            completion_tokens: 10,
            joules: Some(2.5),
            own_joules: Some(2.5),
            metered_tokens: 15,
            lines_by_node: [(node, 2)].into(),
        };
        assert_eq!(totals, expected);
    }
}
