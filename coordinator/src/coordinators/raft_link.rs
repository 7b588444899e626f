//! Calls between coordinators over QUIC: one stream a call, on a connection of its own per peer.
//!
//! A call is its kind as one byte and its body; the answer is what comes back on the stream. Requests for
//! blobs begin with a byte of their own, and go on as between a coordinator and a node.

use std::io;
use std::time::Duration;

use pomona_admin::Client;
use pomona_admin::membership::{LISTEN, ListenRequest, Listener};
use pomona_admin::status::STATUS;
use pomona_common::limits;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_journal::Page;
use pomona_ledger::{Book, Origin};
use pomona_link::blobs::{self, BlobFolder};
use pomona_link::coordinator_credentials::RemovalState;
use pomona_link::{FrameReceiver, FrameSender, LinkError, Session};
use pomona_raft::{LogStatus, Replica, RpcKind};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::activity::flows::Flows;
use crate::activity::job_waits::JobWaits;
use crate::activity::ledger::AsyncLedger;
use crate::coordinators::endpoint_offer::{EndpointOffer, OwnOffer};
use crate::coordinators::removal::OwnRemoval;

/// Time limit for a call, snapshots included.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest message: a chunk of a snapshot, or a batch of log entries.
const MAX_MESSAGE_BYTES: usize = limits::RAFT_SNAPSHOT_BYTES;

/// A kind of call that is not Raft's: it reads the ledger.
const LEDGER_CODE: u8 = 64;
/// Adds the usage records of a batch job to the ledger.
pub(crate) const RECORDS_CODE: u8 = 80;
/// Reads the reasons for which batch jobs wait.
pub(crate) const JOB_WAITS_CODE: u8 = 83;
/// Reads the counts of the answers that a coordinator has dispatched.
pub(crate) const FLOWS_CODE: u8 = 84;
/// Opens `/v1` to the team, for a coordinator that leaves. Takes whether with TLS, and gives the URL or why not.
pub(crate) const OPEN_ENDPOINT_CODE: u8 = 85;
/// Gives whether a coordinator is retired, and by whose notice.
const REMOVAL_CODE: u8 = 86;
/// Gives whether a quorum confirms the coordinator's leader, be that itself or another one.
const QUORUM_CODE: u8 = 87;
/// Gives a coordinator's [`EndpointOffer`].
const OFFER_CODE: u8 = 88;
/// Has a coordinator read the caller's ledger for a moment, and gives a [`LedgerRead`] or why not.
const READ_CALLER_CODE: u8 = 89;
/// Time for which one such call reads further pages.
const LEDGER_READ_TIME: Duration = Duration::from_secs(1);

/// The outcome of reading another coordinator's ledger for a while.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct LedgerRead {
    pub(crate) records: u64,
    pub(crate) has_more: bool,
}

/// What a coordinator offers its peers beside Raft.
#[derive(Clone)]
pub(crate) struct Served {
    pub(crate) ledger: AsyncLedger,
    pub(crate) blobs: BlobFolder,
    pub(crate) job_waits: JobWaits,
    pub(crate) flows: Flows,
    pub(crate) own_removal: OwnRemoval,
    pub(crate) own_offer: OwnOffer,
    /// A client of its own admin socket.
    pub(crate) admin: Client,
}

/// Calls the coordinator at the other end.
pub(crate) async fn call(session: &Session, code: u8, body: &[u8]) -> Result<Vec<u8>, LinkError> {
    let exchange = async {
        let (mut send, mut receive) = session.open().await?;
        send.send_bytes(&[code]).await?;
        send.send_bytes(body).await?;
        send.finish();
        receive.rest(MAX_MESSAGE_BYTES).await
    };
    tokio::time::timeout(CALL_TIMEOUT, exchange).await.map_err(|_| LinkError::Deadline(CALL_TIMEOUT))?
}

/// `None` if the coordinator does not answer.
pub(crate) async fn ask_removal(session: &Session) -> Option<RemovalState> {
    Some(match serde_json::from_slice(&call(session, REMOVAL_CODE, &[]).await.ok()?).ok()? {
        (false, _) => RemovalState::Member,
        (true, Some(sender)) => RemovalState::ToldBy(sender),
        (true, None) => RemovalState::Removed,
    })
}

/// `None` if the coordinator does not answer, or is still starting.
pub(crate) async fn ask_offer(session: &Session) -> Option<EndpointOffer> {
    serde_json::from_slice(&call(session, OFFER_CODE, &[]).await.ok()?).ok()?
}

/// Adds the next page of another coordinator's ledger to this one's.
pub(crate) async fn read_ledger_page(session: &Session, ledger: &AsyncLedger) -> io::Result<LedgerRead> {
    let number = session.peer().role.coordinator().ok_or_else(|| io::Error::other("is no coordinator"))?;
    let origin = Origin::Coordinator(number);
    let cursors = ledger.call(move |ledger| Ok(ledger.cursors(origin))).await?;

    let answer = call(session, LEDGER_CODE, &serde_json::to_vec(&cursors)?).await;
    let answer = answer.map_err(|_| io::Error::other("does not answer"))?;
    let pages: Vec<(Book, Page)> = serde_json::from_slice(&answer)?;

    let of_usage = pages.iter().filter(|(book, _)| matches!(book, Book::Usage(_)));
    let records = of_usage.map(|(_, page)| page.lines.len() as u64).sum();
    let has_more = pages.iter().any(|(_, page)| page.is_full());
    let is_behind = pages.iter().any(|(_, page)| page.is_behind);
    ledger.call(move |ledger| ledger.add_pages(origin, pages)).await?;
    if is_behind && !has_more {
        return Err(io::Error::other("cannot write its ledger (check its disk)"));
    }
    Ok(LedgerRead { records, has_more })
}

/// Reads another coordinator's ledger to its end, or for a moment.
pub(crate) async fn read_ledger_pages(session: &Session, ledger: &AsyncLedger) -> Result<LedgerRead, String> {
    let deadline = tokio::time::Instant::now() + LEDGER_READ_TIME;
    let mut records = 0;
    loop {
        let read = read_ledger_page(session, ledger).await.map_err(|error| error.to_string())?;
        records += read.records;
        if !read.has_more || tokio::time::Instant::now() >= deadline {
            return Ok(LedgerRead { records, ..read });
        }
    }
}

/// Has the coordinator at the other end do [`read_ledger_pages`] on this one's ledger.
pub(crate) async fn have_ledger_read(session: &Session) -> Result<LedgerRead, String> {
    match call(session, READ_CALLER_CODE, &[]).await {
        Ok(answer) => serde_json::from_slice(&answer).unwrap_or_else(|error| Err(error.to_string())),
        // The first write to a large month reads all of it.
        Err(LinkError::Deadline(_)) => Ok(LedgerRead { records: 0, has_more: true }),
        Err(_) => Err("does not answer".to_owned()),
    }
}

/// Whether the coordinator at the other end has a working quorum.
pub(crate) async fn has_quorum(session: &Session) -> bool {
    call(session, QUORUM_CODE, &[]).await.is_ok_and(|answer| answer == [1])
}

/// `None` if the coordinator does not answer.
pub(crate) async fn ask_log(session: &Session) -> Option<LogStatus> {
    LogStatus::in_answer(&call(session, code(RpcKind::LogStatus), &[]).await.ok()?)
}

/// Answers the calls of another coordinator until its session ends.
pub(crate) async fn serve(session: &Session, replica: &Replica, served: &Served) {
    let mut calls = JoinSet::new();
    loop {
        tokio::select! {
            stream = session.accept() => match stream {
                Ok((send, receive)) => {
                    let (session, replica, served) = (session.clone(), replica.clone(), served.clone());
                    calls.spawn(async move {
                        let answered = answer(send, receive, session, replica, served);
                        if let Err(error) = answered.await {
                            tracing::debug!(%error, "raft call failed");
                        }
                    });
                }
                Err(_) => return,
            },
            _ = calls.join_next(), if !calls.is_empty() => {}
        }
    }
}

async fn answer(
    mut send: FrameSender,
    mut receive: FrameReceiver,
    session: Session,
    replica: Replica,
    served: Served,
) -> Result<(), LinkError> {
    let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
    let late = |_| LinkError::Deadline(CALL_TIMEOUT);
    let bad = || LinkError::Closed("not a raft message".into());
    let mut first = [0];
    timeout_at(deadline, receive.fill(&mut first)).await.map_err(late)??;
    if first[0] == blobs::PEER_CODE {
        let StreamRequest::Blob(request) = receive.expect::<StreamRequest>(CALL_TIMEOUT).await? else {
            return Err(bad());
        };
        // Boxed, so that the task of each heartbeat stays small.
        return Box::pin(blobs::serve(&served.blobs, *request, (send, receive))).await;
    }
    let body = timeout_at(deadline, receive.rest(MAX_MESSAGE_BYTES)).await.map_err(late)??;
    let answer = match first[0] {
        LEDGER_CODE => read_ledger(served.ledger, &body).await.map_err(|error| error.to_string()),
        RECORDS_CODE => add_records(served.ledger, &body).await.map_err(|error| error.to_string()),
        JOB_WAITS_CODE => serde_json::to_vec(&served.job_waits.all()).map_err(|error| error.to_string()),
        FLOWS_CODE => serde_json::to_vec(&served.flows.dispatched()).map_err(|error| error.to_string()),
        REMOVAL_CODE => {
            let removal = served.own_removal.state();
            serde_json::to_vec(&(removal != RemovalState::Member, removal.told_by()))
                .map_err(|error| error.to_string())
        }
        OFFER_CODE => serde_json::to_vec(&*served.own_offer.lock()).map_err(|error| error.to_string()),
        READ_CALLER_CODE => {
            let read = Box::pin(read_ledger_pages(&session, &served.ledger)).await;
            serde_json::to_vec(&read).map_err(|error| error.to_string())
        }
        QUORUM_CODE => Ok(vec![u8::from(Box::pin(replica.read()).await.is_ok())]),
        OPEN_ENDPOINT_CODE => {
            let has_tls = serde_json::from_slice(&body).map_err(|_| bad())?;
            let url = Box::pin(open_endpoint(&served.admin, has_tls)).await;
            serde_json::to_vec(&url).map_err(|error| error.to_string())
        }
        code => replica.serve(kind(code).ok_or_else(bad)?, &body).await.map_err(|error| error.to_string()),
    };
    send.send_bytes(&answer.map_err(LinkError::Closed)?).await?;
    send.finish();
    Ok(())
}

/// As `pomona listen --http` here. A closed endpoint opens with TLS, and `has_tls` also changes an open one.
pub(crate) async fn open_endpoint(admin: &Client, has_tls: bool) -> Result<String, String> {
    let request = ListenRequest { listener: Listener::Http, network: true, tls: has_tls.then_some(true) };
    let opened = admin.call_path(&LISTEN, LISTEN.route.path, &request).await;
    opened.map_err(|error| error.to_string())?;
    let status = admin.call_path(&STATUS, STATUS.route.path, &()).await;
    let team = status.map_err(|error| error.to_string())?.value.team;
    team.and_then(|team| team.url).ok_or_else(|| "its endpoint was closed again".to_owned())
}

async fn read_ledger(ledger: AsyncLedger, cursors: &[u8]) -> io::Result<Vec<u8>> {
    let cursors = serde_json::from_slice(cursors)?;
    let pages = ledger.call(move |ledger| Ok(serde_json::to_vec(&ledger.read_after(&cursors)?)?));
    tokio::time::timeout(CALL_TIMEOUT, pages).await?
}

async fn add_records(ledger: AsyncLedger, records: &[u8]) -> io::Result<Vec<u8>> {
    let records = serde_json::from_slice(records)?;
    // Their sender comes with the next reading of the leader's ledger.
    let added = ledger.call(move |ledger| ledger.add_records(records, None).map(|()| Vec::new()));
    tokio::time::timeout(CALL_TIMEOUT, added).await?
}

fn kind(byte: u8) -> Option<RpcKind> {
    [
        RpcKind::Append,
        RpcKind::Vote,
        RpcKind::Snapshot,
        RpcKind::Write,
        RpcKind::ReadIndex,
        RpcKind::LogStatus,
        RpcKind::FullState,
        RpcKind::Instance,
        RpcKind::Health,
        RpcKind::PreVote,
    ]
    .into_iter()
    .find(|kind| code(*kind) == byte)
}

pub(crate) const fn code(kind: RpcKind) -> u8 {
    match kind {
        RpcKind::Append => 1,
        RpcKind::Vote => 2,
        RpcKind::Snapshot => 3,
        RpcKind::Write => 4,
        RpcKind::ReadIndex => 5,
        RpcKind::LogStatus => 6,
        RpcKind::FullState => 7,
        RpcKind::Instance => 8,
        RpcKind::Health => 9,
        RpcKind::PreVote => 10,
    }
}
