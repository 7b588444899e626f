//! The memory that bodies may take together, in two tiers, so that an ordinary one never waits behind large ones.
//!
//! A body pays for its bytes as they arrive, so an announced length holds nothing. Once it is complete it takes a
//! [`Lease`] for what parsing and forwarding make of it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pomona_common::{Failure, limits};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::request::completion::CompletionRequest;
use crate::request::size::{ORDINARY, Size};

const MIB: usize = 1024 * 1024;
/// Largest body that takes nothing of the budget, as much as its connection's buffer.
pub(super) const SHORT_BYTES: usize = 64 * 1024;
const LARGEST: Size =
    Size { bytes: limits::CHAT_BODY_BYTES, values: limits::JSON_VALUES, containers: limits::JSON_CONTAINERS };
/// Bytes of each tier for bodies that arrive.
const ARRIVING: [usize; 2] = [16 * ORDINARY.bytes, 3 * LARGEST.bytes];
/// Bytes of each tier for leases.
const PARSED: [usize; 2] = [2 * ORDINARY.memory(), LARGEST.memory()];
/// A compressed body is there twice.
const OVERDRAFTS: usize = ORDINARY.bytes + 2 * LARGEST.bytes;
const TOTAL: usize =
    ARRIVING[0] + ARRIVING[1] + OVERDRAFTS + limits::BODY_WITH_IMAGES_BYTES + PARSED[0] + PARSED[1];
// The rest is for the allocator.
const _: () = assert!(TOTAL <= limits::BODIES_MEMORY_BYTES / 8 * 7);
/// Copies of an image's file while its request runs: its own, and a frame each for its target and for a warm-up.
const IMAGE_COPIES: usize = 3;
const RETRY_AFTER_S: u32 = 5;

/// Shared by all endpoints of a process, as its memory is.
pub(super) static BUDGET: Budget = Budget::new();

#[derive(Debug)]
pub(super) struct Budget([Tier; 2]);

#[derive(Debug)]
struct Tier {
    arriving: Semaphore,
    /// Lets one body finish when partial ones have taken all of `arriving`.
    overdraft: Semaphore,
    /// Lets one body grow beyond the limit, to be shrunk by its old images. Only the second tier's is used.
    oversize: Semaphore,
    /// Bodies that wait for any of these.
    waiting: AtomicUsize,
    parsed: Semaphore,
}

impl Budget {
    pub(super) const fn new() -> Self {
        const fn tier(at: usize) -> Tier {
            Tier {
                arriving: Semaphore::const_new(ARRIVING[at]),
                overdraft: Semaphore::const_new(1),
                oversize: Semaphore::const_new(1),
                waiting: AtomicUsize::new(0),
                parsed: Semaphore::const_new(PARSED[at]),
            }
        }
        Self([tier(0), tier(1)])
    }

    /// Begins a body whose plain length may be known.
    pub(super) fn arrival(&'static self, length: Option<usize>) -> Arrival {
        Arrival {
            tier: &self.0[usize::from(length.is_none_or(|length| length > ORDINARY.bytes))],
            bytes: 0,
            paid: None,
            overdraft: None,
            oversize: None,
            waited: Duration::ZERO,
        }
    }

    pub(super) async fn lease(&'static self, size: Size) -> Result<Lease, Failure> {
        let tier = &self.0[usize::from(size.exceeds(ORDINARY))];
        let permit = tier.parsed.acquire_many(size.memory() as u32);
        match tokio::time::timeout(limits::BODY_MEMORY_WAIT, permit).await {
            Ok(Ok(permit)) => Ok(Lease(Some(permit))),
            _ => Err(exhausted()),
        }
    }
}

/// Memory for the bytes of one body.
#[derive(Debug)]
pub(super) struct Arrival {
    tier: &'static Tier,
    bytes: usize,
    paid: Option<SemaphorePermit<'static>>,
    overdraft: Option<SemaphorePermit<'static>>,
    oversize: Option<SemaphorePermit<'static>>,
    waited: Duration,
}

impl Arrival {
    /// Returns when there is memory for so many more bytes.
    pub(super) async fn grow(&mut self, more: usize) -> Result<(), Failure> {
        let before = self.bytes.max(SHORT_BYTES);
        self.bytes += more;
        if self.bytes <= before || self.overdraft.is_some() {
            return Ok(());
        }
        let (tier, due) = (self.tier, (self.bytes - before) as u32);
        if let Ok(permit) = tier.arriving.try_acquire_many(due) {
            self.add(permit);
            return Ok(());
        }
        let (_waiting, began) = (Waiting::new(tier), Instant::now());
        tokio::select! {
            biased;
            Ok(permit) = tier.arriving.acquire_many(due) => self.add(permit),
            Ok(permit) = tier.overdraft.acquire() => self.overdraft = Some(permit),
            () = tokio::time::sleep(limits::BODY_MEMORY_WAIT.saturating_sub(self.waited)) => return Err(exhausted()),
        }
        self.waited += began.elapsed();
        Ok(())
    }

    /// Returns when this is the only body beyond the limit. Its further bytes need no other memory.
    pub(super) async fn oversize(&mut self) -> Result<(), Failure> {
        if self.oversize.is_none() {
            let _waiting = Waiting::new(self.tier);
            let permit = tokio::time::timeout(
                limits::BODY_MEMORY_WAIT.saturating_sub(self.waited),
                self.tier.oversize.acquire(),
            );
            self.oversize = Some(permit.await.ok().and_then(Result::ok).ok_or_else(exhausted)?);
        }
        Ok(())
    }

    fn add(&mut self, permit: SemaphorePermit<'static>) {
        match &mut self.paid {
            Some(paid) => paid.merge(permit),
            None => self.paid = Some(permit),
        }
    }

    /// Whether it holds memory that other bodies wait for.
    pub(super) fn blocks_others(&self) -> bool {
        self.bytes > SHORT_BYTES && self.tier.waiting.load(Ordering::Relaxed) > 0
    }
}

struct Waiting(&'static Tier);

impl Waiting {
    fn new(tier: &'static Tier) -> Self {
        tier.waiting.fetch_add(1, Ordering::Relaxed);
        Self(tier)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Memory for a parsed request and its copies.
#[derive(Debug, Default)]
pub(crate) struct Lease(Option<SemaphorePermit<'static>>);

impl Lease {
    /// Fits the lease to a request that was just parsed. One that stored responses have made large is in memory
    /// already, so it cannot wait.
    pub(crate) fn fit(mut self, request: &CompletionRequest) -> Result<Self, Failure> {
        if request.stored_bytes > ORDINARY.bytes {
            self.0 = None;
            let bytes = Size::of_request(request).memory().min(PARSED[1]);
            let permit = BUDGET.0[1].parsed.try_acquire_many(bytes as u32);
            self.0 = Some(permit.map_err(|_| exhausted())?);
        }
        self.shrink_to(request);
        Ok(self)
    }

    /// Gives back what the request no longer needs. An ordinary one keeps nothing: the limit of requests bounds those,
    /// and they may queue for minutes.
    pub(crate) fn shrink_to(&mut self, request: &CompletionRequest) {
        let Some(permit) = self.0.as_mut().filter(|permit| permit.num_permits() > 0) else {
            return;
        };
        let size = Size::of_request(request);
        let with_images = Size { bytes: size.bytes + request.image_bytes, ..size };
        let kept = if with_images.exceeds(ORDINARY) {
            size.memory() + IMAGE_COPIES * request.image_bytes
        } else {
            0
        };
        drop(permit.split(permit.num_permits().saturating_sub(kept)));
    }
}

fn exhausted() -> Failure {
    Failure::Overloaded {
        detail: format!(
            "the endpoint's {} MiB buffer for request bodies is full",
            limits::BODIES_MEMORY_BYTES / MIB
        ),
        retry_after_s: RETRY_AFTER_S,
    }
}
