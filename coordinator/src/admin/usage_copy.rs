//! Has another coordinator read the ledger of one that is about to be removed.

use std::time::Duration;

use pomona_admin::coordinators::UsageCopy;

use super::AdminCaller;
use crate::coordinators::raft_link::{self, LedgerRead};

/// Covers one call to each of two coordinators, and stays below the admin API's own limit.
const STEP_TIMEOUT: Duration = Duration::from_secs(11);

pub(super) async fn step(admin: &AdminCaller, leaving: u64) -> UsageCopy {
    match tokio::time::timeout(STEP_TIMEOUT, copy(admin, leaving)).await {
        Ok(Ok(LedgerRead { records, has_more })) => UsageCopy { records, has_more, problem: None },
        Ok(Err(problem)) => UsageCopy { problem: Some(problem), ..UsageCopy::default() },
        Err(_) => UsageCopy { has_more: true, ..UsageCopy::default() },
    }
}

async fn copy(admin: &AdminCaller, leaving: u64) -> Result<LedgerRead, String> {
    let peers = &admin.peers;
    if leaving != peers.number() {
        let session =
            peers.session(leaving).ok_or_else(|| format!("coordinator {leaving} is unreachable"))?;
        let read = raft_link::read_ledger_pages(&session, peers.ledger()).await;
        return read.map_err(|why| format!("reading coordinator {leaving} failed ({why})"));
    }

    let state = admin.backend.replica.known();
    let mut others: Vec<_> = state.coordinators.iter().filter(|(number, _)| **number != leaving).collect();
    others.sort_by_key(|(_, record)| record.laptop);

    let mut problem = "no other coordinator is connected".to_owned();
    for (number, session) in
        others.into_iter().filter_map(|(number, _)| Some((number, peers.session(*number)?)))
    {
        match raft_link::have_ledger_read(&session).await {
            Ok(read) => return Ok(read),
            Err(why) => problem = format!("coordinator {number} does not take them ({why})"),
        }
    }
    Err(problem)
}
