//! The wait for a grant while a request is still on a thin line. Only batch requests wait: others are better served by
//! another machine.

use std::pin::pin;
use std::time::Duration;

use pomona_common::request::Task;
use pomona_common::{Class, Request};
use tokio::time::{Instant, timeout};

/// Streams take turns, so a smaller request is through at once however many large ones share its line.
const LARGE_REQUEST_BYTES: usize = 16 * 1024;
/// A token takes up to three bytes on the wire.
const TOKEN_BYTES: usize = 3;
/// Longest wait of a request for its turns on the line.
const MAX_UPLOAD_TIME: Duration = Duration::from_mins(5);
/// Bytes in one timeout that show a moving backlog, and not a few control messages.
const MIN_PROGRESS_BYTES: u64 = 16 * 1024;

/// The time that a request may spend behind others on its way to a node.
pub(super) fn extra_time(request: &Request) -> Duration {
    let images: usize = request.images.iter().map(|image| image.file.len()).sum();
    let may_hold_images = matches!(request.task, Task::Forward(_));
    let is_large = may_hold_images || images + request.prompt.len() * TOKEN_BYTES >= LARGE_REQUEST_BYTES;

    if request.class == Class::Batch && is_large { MAX_UPLOAD_TIME } else { Duration::ZERO }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    pub(super) timeout: Duration,
    /// For this long the timeout begins again while the session works off a backlog.
    pub(super) for_upload: Duration,
}

impl Patience {
    pub(super) fn fixed(timeout: Duration) -> Self {
        Self { timeout, for_upload: Duration::ZERO }
    }

    /// Returns `None` if the peer stays silent.
    pub(super) async fn wait<T>(
        self,
        answer: impl Future<Output = T>,
        backlog_bytes: impl Fn() -> u64,
    ) -> Option<T> {
        let (began, mut answer) = (Instant::now(), pin!(answer));
        loop {
            let before = backlog_bytes();
            if let Ok(answer) = timeout(self.timeout, &mut answer).await {
                return Some(answer);
            }

            let has_advanced = backlog_bytes().abs_diff(before) >= MIN_PROGRESS_BYTES;
            if !has_advanced || began.elapsed() >= self.for_upload {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Whether the grant came, and the seconds that the wait took. The line moves 100 kB a second for `upload_s`.
    async fn wait(class: Class, tokens: usize, upload_s: u64, grant_s: u64) -> (bool, u64) {
        let request = Request { class, prompt: vec![7; tokens].into(), ..Request::new("m".parse().unwrap()) };
        let patience = Patience { timeout: TIMEOUT, for_upload: extra_time(&request) };
        let began = Instant::now();

        let grant = tokio::time::sleep(Duration::from_secs(grant_s));
        let granted = patience.wait(grant, || began.elapsed().as_secs().min(upload_s) * 100_000).await;
        (granted.is_some(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_batch_request_waits_while_its_bytes_advance() {
        assert_eq!(wait(Class::Batch, 50_000, 40, 42).await, (true, 42));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_times_out() {
        assert_eq!(wait(Class::Batch, 50_000, 0, 9999).await, (false, 5), "nothing moves");
        assert_eq!(wait(Class::Batch, 50_000, 40, 9999).await, (false, 45), "the request has arrived");
        assert_eq!(wait(Class::Batch, 50_000, 9999, 9999).await, (false, 300), "others keep the line busy");
    }

    #[tokio::test(start_paused = true)]
    async fn other_classes_and_small_requests_fail_over_at_the_timeout() {
        for (class, tokens) in
            [(Class::Interactive, 50_000), (Class::Background, 50_000), (Class::Batch, 500)]
        {
            assert_eq!(wait(class, tokens, 40, 42).await, (false, 5), "{class:?}");
        }
    }
}
