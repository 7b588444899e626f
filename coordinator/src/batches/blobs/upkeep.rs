//! The leader's round: it lists all holders, deletes what the state no longer names, and restores lost copies.
//! Followers only list, to count the copies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use pomona_common::{BlobRef, Holder};
use pomona_decide::ClusterState;
use pomona_link::blobs::BlobError;
use pomona_raft::RaftError;

use super::Blobs;
use super::placement::{Fate, InUse, Member, RepairStep, Survey, fate, members, repair};

/// Interval between checks whether blobs or holders have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Longest time between rounds: an abandoned upload and a damaged copy change nothing that is polled.
const MAX_ROUND_INTERVAL: Duration = Duration::from_mins(1);
/// A round begins no repair after this time, so that deletions do not wait for many large copies.
const REPAIR_TIME: Duration = Duration::from_secs(5);

/// A change of this starts a round.
#[derive(Default, PartialEq)]
struct Trigger {
    is_leader: bool,
    named: BTreeSet<BlobRef>,
    /// Each member, and whether it is connected.
    members: Vec<(Holder, bool)>,
}

impl Trigger {
    fn of(blobs: &Blobs) -> Self {
        let state = blobs.replica.known();
        // A cluster that has never had a batch needs no more than the slow rounds.
        if state.batches.last_number == 0 {
            return Self::default();
        }
        let observe = |member: &Member| (member.holder, blobs.holders.client(member.holder).is_ok());
        Self {
            is_leader: blobs.replica.is_leader(),
            named: named(&state),
            members: members(&state).iter().map(observe).collect(),
        }
    }
}

pub(super) async fn run(blobs: &Blobs) {
    let mut upkeep = Upkeep::default();
    let (mut handled, mut last_round, mut is_settled) = (Trigger::default(), Instant::now(), true);
    loop {
        pomona_clocks::tick(POLL_INTERVAL).await;
        if blobs.replica.known().has_removed_coordinator(blobs.replica.number()) {
            if let Err(error) = blobs.holders.folder().clear().await {
                tracing::warn!(%error, lasting = true, "cannot delete the batch data of this removed coordinator");
            }
            return;
        }
        let trigger = Trigger::of(blobs);
        if !is_settled || trigger != handled || last_round.elapsed() >= MAX_ROUND_INTERVAL {
            is_settled = true;
            if blobs.replica.is_leader() {
                is_settled = upkeep.round(blobs).await.unwrap_or(false);
            } else if !trigger.named.is_empty() {
                upkeep.count_copies(blobs, &blobs.replica.known()).await;
            }
            // A holder that fell asleep during the round may be back before the next poll.
            is_settled &= Trigger::of(blobs).members == trigger.members;
            (handled, last_round) = (trigger, Instant::now());
        }
    }
}

#[derive(Default)]
pub(super) struct Upkeep {
    survey: Survey,
    listed_at: BTreeMap<Holder, Instant>,
}

impl Upkeep {
    /// Returns false if another round should follow soon.
    pub(super) async fn round(&mut self, blobs: &Blobs) -> Result<bool, RaftError> {
        let before = blobs.replica.known();
        let members = members(&before);
        self.count_copies(blobs, &before).await;
        let in_use = read_in_use(blobs, &members).await?;
        let is_clean = self.delete(blobs, &in_use).await;
        // The copies of newer blobs may have arrived after the listings.
        let mut wanted = named(&before);
        wanted.retain(|blob| in_use.named.contains(blob));
        let has_copied = self.restore_copies(blobs, &members, wanted).await;
        Ok(is_clean && !has_copied)
    }

    /// Lists all holders. The blobs of `before` were committed earlier, so their copies are in the listings.
    async fn count_copies(&mut self, blobs: &Blobs, before: &ClusterState) {
        let members = members(before);
        self.list(blobs, &members).await;
        let mut counts = blobs.counts.lock();
        for blob in named(before) {
            counts.set_listed(blob, self.survey.machines_with(blob, &members));
        }
        // A blob stays pinned until the state names it, so the pins are read first.
        let mut in_use = BTreeSet::from_iter(blobs.holders.folder().pinned());
        in_use.extend(named(&blobs.replica.known()));
        counts.retain(|blob| in_use.contains(blob));
    }

    async fn list(&mut self, blobs: &Blobs, members: &[Member]) {
        let listings = blobs.holders.list(members).await;
        let is_member = |holder: &Holder| members.iter().any(|member| member.holder == *holder);
        self.listed_at.retain(|holder, _| is_member(holder));
        self.survey.listings.retain(|holder, _| is_member(holder));
        let absent = self.listed_at.iter().filter(|(holder, _)| !listings.contains_key(*holder));
        self.survey.absent_for = absent.map(|(holder, at)| (*holder, at.elapsed())).collect();
        self.listed_at.extend(listings.keys().map(|holder| (*holder, Instant::now())));
        self.survey.listings.extend(listings);
    }

    /// Returns whether no blob's fate is pending.
    async fn delete(&self, blobs: &Blobs, in_use: &InUse) -> bool {
        let mut is_clean = true;
        for (holder, listing) in &self.survey.listings {
            if !self.survey.is_present(*holder) {
                continue;
            }
            let mut unused = Vec::new();
            for stored in listing.values() {
                match fate(stored, in_use) {
                    Fate::Named => {}
                    Fate::Pending => is_clean = false,
                    Fate::Unused => unused.push(*stored),
                }
            }
            if !unused.is_empty() {
                blobs.holders.delete(*holder, unused).await;
            }
        }
        is_clean
    }

    /// Returns whether it has made a copy.
    async fn restore_copies(&self, blobs: &Blobs, members: &[Member], wanted: BTreeSet<BlobRef>) -> bool {
        let (began, own) = (Instant::now(), blobs.holders.own());
        let mut has_copied = false;
        // Holders that failed are not asked again in this round.
        let mut failed = BTreeSet::new();
        for blob in wanted {
            let Some(repair) = repair(blob, own, members, &self.survey) else {
                continue;
            };
            let copied = match repair.step {
                RepairStep::Fetch => blobs.open(&blob).await.map(|_| true),
                RepairStep::Send(targets) => send(blobs, blob, targets, &mut failed).await,
            };
            match copied {
                Ok(true) => {
                    tracing::info!(digest = %blob.digest, reason = repair.reason, "copied a blob");
                    has_copied = true;
                }
                Ok(false) => {}
                Err(error) => tracing::debug!(digest = %blob.digest, %error, "cannot copy a blob"),
            }
            if began.elapsed() >= REPAIR_TIME && has_copied {
                break;
            }
        }
        has_copied
    }
}

/// Returns whether one of the targets took the blob.
async fn send(
    blobs: &Blobs,
    blob: BlobRef,
    mut targets: Vec<Holder>,
    failed: &mut BTreeSet<Holder>,
) -> Result<bool, BlobError> {
    targets.retain(|holder| !failed.contains(holder));
    for holder in targets {
        let Ok(client) = blobs.holders.client(holder) else {
            continue;
        };
        match blobs.holders.put(&client, blob, blobs.open(&blob).await?).await {
            Ok(()) => return Ok(true),
            Err(error) => tracing::debug!(?holder, %error, "a holder takes no copy"),
        }
        failed.insert(holder);
    }
    Ok(false)
}

/// Reads the pins of all coordinators, and then the state with a quorum, so that a deposed leader deletes nothing.
async fn read_in_use(blobs: &Blobs, members: &[Member]) -> Result<InUse, RaftError> {
    let (mut pinned, mut answered) = (BTreeSet::new(), BTreeSet::new());
    for member in members {
        if let Holder::Coordinator(number) = member.holder
            && let Some(pins) = blobs.holders.pinned(member.holder).await
        {
            pinned.extend(pins);
            answered.insert(number);
        }
    }
    let state = blobs.replica.read().await?;
    Ok(InUse {
        named: named(&state),
        pinned,
        has_all_pins: state.coordinators.keys().all(|number| answered.contains(number)),
    })
}

fn named(state: &ClusterState) -> BTreeSet<BlobRef> {
    state.batches.blobs().copied().collect()
}
