//! Threads for parsing, rendering and tokenising, in lanes by class and size: a short prompt never waits behind a long one, nor
//! an interactive one behind batch. The lanes also bound the memory of tokenising, which is many times the text's.

use std::time::Duration;

use pomona_common::{Class, Failure, limits};
use tokio::sync::Semaphore;

use crate::request::size::ORDINARY;

/// Largest bodies of the first sizes, in bytes: an editor's request, an agent's early turns, and its late ones.
const SIZE_BOUNDS: [usize; 3] = [16 * 1024, 256 * 1024, ORDINARY.bytes];
const SIZES: usize = SIZE_BOUNDS.len() + 1;
/// Threads of each interactive or background lane.
const URGENT_THREADS: usize = 2;
/// Threads of each batch lane. One tokenises faster than a cluster prefills.
const BATCH_THREADS: usize = 1;
/// Threads that parse ordinary bodies, and as many for large ones. The class is not known before.
const PARSER_THREADS: usize = 1;
/// Threads that decode images for batch, and as many for the other classes. A short file may take 512 MB and a second.
const DECODER_THREADS: usize = 1;
const RETRY_AFTER_S: u32 = 5;

/// Blocking threads that all lanes take at most. A runtime needs them besides those for its other work.
pub const TOKENIZER_THREADS: usize =
    SIZES * (URGENT_THREADS + BATCH_THREADS) + 2 * (PARSER_THREADS + DECODER_THREADS);

/// Shared by all endpoints of a process, as its threads are.
pub(crate) static LANES: Lanes = Lanes::new();

/// First-in, first-out queues. The endpoint's limit of requests bounds their length.
#[derive(Debug)]
pub(crate) struct Lanes {
    urgent: [Semaphore; SIZES],
    batch: [Semaphore; SIZES],
    parsers: [Semaphore; 2],
    decoders: [Semaphore; 2],
}

impl Lanes {
    const fn new() -> Self {
        Self {
            urgent: [const { Semaphore::const_new(URGENT_THREADS) }; SIZES],
            batch: [const { Semaphore::const_new(BATCH_THREADS) }; SIZES],
            parsers: [const { Semaphore::const_new(PARSER_THREADS) }; 2],
            decoders: [const { Semaphore::const_new(DECODER_THREADS) }; 2],
        }
    }

    /// Runs `work` on a blocking thread, once the lane for a body of this class and size has one.
    pub(crate) async fn run<T: Send + 'static>(
        &'static self,
        (class, body_bytes): (Class, usize),
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let size = SIZE_BOUNDS.partition_point(|bound| *bound < body_bytes);
        let lane = match class {
            Class::Interactive | Class::Background => &self.urgent[size],
            Class::Batch => &self.batch[size],
        };
        Self::run_in(lane, class.max_wait(), work).await
    }

    /// The same for parsing a body.
    pub(crate) async fn parse<T: Send + 'static>(
        &'static self,
        body_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let lane = &self.parsers[usize::from(body_bytes > ORDINARY.bytes)];
        Self::run_in(lane, limits::MAX_WAIT, work).await
    }

    /// The same for decoding one image.
    pub(crate) async fn decode<T: Send + 'static>(
        &'static self,
        class: Class,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let lane = &self.decoders[usize::from(class == Class::Batch)];
        Self::run_in(lane, class.max_wait(), work).await
    }

    async fn run_in<T: Send + 'static>(
        lane: &'static Semaphore,
        wait: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let Ok(Ok(permit)) = tokio::time::timeout(wait, lane.acquire()).await else {
            return Err(Failure::Overloaded {
                detail: "the tokenizer queue is full".to_owned(),
                retry_after_s: RETRY_AFTER_S,
            });
        };
        let done = tokio::task::spawn_blocking(move || {
            // The thread goes on when its client leaves, so it holds the permit.
            let _permit = permit;
            work()
        });
        done.await.map_err(|error| Failure::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use tokio::task::JoinSet;

    use super::*;

    const LONG: usize = 4_000_000;
    /// Only a failing test waits this long.
    const HANG: Duration = Duration::from_mins(2);

    /// Jobs that run until this is dropped.
    struct Blocked {
        _releases: Vec<mpsc::SyncSender<()>>,
        tasks: JoinSet<Result<(), Failure>>,
        started: Arc<Semaphore>,
    }

    fn block(lanes: &'static Lanes, jobs: &[(Class, usize)]) -> Blocked {
        let (mut tasks, started) = (JoinSet::new(), Arc::new(Semaphore::new(0)));
        let spawn = |job: &(Class, usize)| {
            let ((release, released), started) = (mpsc::sync_channel::<()>(1), started.clone());
            tasks.spawn(lanes.run(*job, move || {
                started.add_permits(1);
                let _ = released.recv();
            }));
            release
        };
        let releases = jobs.iter().map(spawn).collect();
        Blocked { _releases: releases, tasks, started }
    }

    #[test]
    fn short_and_interactive_prompts_overtake_long_and_batch_ones() {
        static LANES: Lanes = Lanes::new();
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().max_blocking_threads(TOKENIZER_THREADS);
        runtime.build().unwrap().block_on(async {
            let jobs = [(Class::Interactive, LONG), (Class::Batch, LONG), (Class::Batch, 50)];
            let blocked = block(&LANES, &jobs.repeat(10));
            let running = blocked.started.acquire_many(4);
            tokio::time::timeout(HANG, running).await.unwrap().unwrap().forget();
            for job in [
                (Class::Interactive, 50),
                (Class::Interactive, 400_000),
                (Class::Background, 50_000),
                (Class::Batch, 50_000),
            ] {
                let done = tokio::time::timeout(HANG, LANES.run(job, || 7)).await;
                assert_eq!(done, Ok(Ok(7)), "{job:?}");
            }
            assert_eq!(blocked.started.available_permits(), 0, "the others still wait");
        });
    }

    #[tokio::test]
    async fn thread_permit_is_held_after_client_disconnect() {
        static LANES: Lanes = Lanes::new();
        let mut blocked = block(&LANES, &[(Class::Batch, LONG)]);
        blocked.started.acquire().await.unwrap().forget();
        blocked.tasks.shutdown().await;
        assert_eq!(LANES.batch[SIZES - 1].available_permits(), 0);
        drop(blocked);
        let next = tokio::time::timeout(HANG, LANES.run((Class::Batch, LONG), || 7));
        assert_eq!(next.await, Ok(Ok(7)));
    }
}
