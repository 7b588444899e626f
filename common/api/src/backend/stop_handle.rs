//! Stops an answer whose accounting is still needed, for example after a stop string.

use tokio::sync::oneshot;

/// The default one belongs to no answer.
#[derive(Debug, Default)]
pub struct StopHandle(Option<oneshot::Sender<()>>);

/// Resolves when the answer has to stop.
#[derive(Debug)]
pub struct StopSignal(Option<oneshot::Receiver<()>>);

/// A handle and its signal for one answer.
#[must_use]
pub fn stop_pair() -> (StopHandle, StopSignal) {
    let (say, hear) = oneshot::channel();
    (StopHandle(Some(say)), StopSignal(Some(hear)))
}

impl StopHandle {
    /// The engine ends the answer and sends its accounting as the last event.
    pub fn stop(&mut self) {
        if let Some(say) = self.0.take() {
            // The answer may have ended already.
            let _ = say.send(());
        }
    }

    /// Whether [`StopHandle::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.0.is_none()
    }
}

impl StopSignal {
    /// Returns once, when the handle stops the answer, and otherwise never. Cancel-safe.
    pub async fn stopped(&mut self) {
        if let Some(hear) = &mut self.0 {
            let said = hear.await.is_ok();
            self.0 = None;
            if said {
                return;
            }
        }
        std::future::pending().await
    }
}
