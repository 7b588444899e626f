//! Keeps a Mac on mains awake, with one `caffeinate` for the whole process. With default settings even a mini sleeps
//! when it gets no input (omlx#1081).

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a server stays awake after the last need: the next request or chunk comes soon.
const LINGER: Duration = Duration::from_secs(60);
/// Shortest time between a start of `caffeinate` and the one that replaces it after a failure.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);

static ASSERTION: OnceLock<Mutex<Assertion>> = OnceLock::new();

/// Lets this process prevent sleep. Without this call, [`keep_awake`] and [`stay_awake`] do nothing.
pub fn enable_sleep_prevention() {
    ASSERTION.get_or_init(|| Mutex::new(Assertion::new(caffeinate)));
}

/// Prevents sleep while `is_needed` holds and for a minute more, and never returns.
pub async fn keep_awake(is_needed: impl Fn() -> bool) {
    while ASSERTION.get().is_some() {
        let is_needed = is_needed();
        update(|assertion, now| assertion.poll(is_needed, now));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Prevents sleep until the guard is dropped; for a minute more in a process that runs [`keep_awake`].
pub fn stay_awake() -> AwakeGuard {
    update(Assertion::acquire);
    AwakeGuard(())
}

#[must_use]
pub struct AwakeGuard(());

impl Drop for AwakeGuard {
    fn drop(&mut self) {
        update(Assertion::release);
    }
}

fn update(change: impl FnOnce(&mut Assertion, Instant)) {
    if let Some(assertion) = ASSERTION.get() {
        change(&mut assertion.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
    }
}

/// macOS heeds `-s` on mains only; `-w` ends it with this process, however that ends.
fn caffeinate() -> Command {
    let mut command = Command::new("caffeinate");
    command.args(["-s", "-w", &std::process::id().to_string()]);
    command
}

/// The process that holds the machine awake, and the reasons for it.
struct Assertion {
    command: fn() -> Command,
    holder: Option<Child>,
    guards: usize,
    /// Without polls, nothing would end a lingering holder.
    is_polled: bool,
    last_needed: Option<Instant>,
    last_start: Option<Instant>,
    has_warned: bool,
}

impl Assertion {
    fn new(command: fn() -> Command) -> Self {
        Self {
            command,
            holder: None,
            guards: 0,
            is_polled: false,
            last_needed: None,
            last_start: None,
            has_warned: false,
        }
    }

    fn poll(&mut self, is_needed: bool, now: Instant) {
        self.is_polled = true;
        if is_needed {
            self.last_needed = Some(now);
        }
        self.reconcile(now);
    }

    fn acquire(&mut self, now: Instant) {
        self.guards += 1;
        self.reconcile(now);
    }

    fn release(&mut self, now: Instant) {
        self.guards = self.guards.saturating_sub(1);
        self.last_needed = self.is_polled.then_some(now);
        self.reconcile(now);
    }

    fn reconcile(&mut self, now: Instant) {
        if let Some(Ok(Some(status))) = self.holder.as_mut().map(Child::try_wait) {
            self.holder = None;
            self.warn_once(&status);
        }
        let is_wanted = self.guards > 0 || self.last_needed.is_some_and(|at| now - at < LINGER);
        if !is_wanted {
            self.stop();
        } else if self.holder.is_none() && self.last_start.is_none_or(|at| now - at >= RESTART_INTERVAL) {
            self.start(now);
        }
    }

    fn start(&mut self, now: Instant) {
        self.last_start = Some(now);
        let mut command = (self.command)();
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // In a group of its own it misses Ctrl-C, which would look like its failure.
        match command.process_group(0).spawn() {
            Ok(holder) => self.holder = Some(holder),
            Err(error) => self.warn_once(&error),
        }
    }

    fn stop(&mut self) {
        if let Some(mut holder) = self.holder.take() {
            self.last_start = None;
            let _ = holder.kill().and_then(|()| holder.wait());
        }
    }

    fn warn_once(&mut self, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(%error, "caffeinate failed, so this Mac may sleep: `sudo pmset -c sleep 0` keeps it awake");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assertion() -> Assertion {
        Assertion::new(|| {
            let mut command = Command::new("sleep");
            command.arg("600");
            command
        })
    }

    fn clock() -> impl Fn(u64) -> Instant {
        let start = Instant::now();
        move |seconds| start + Duration::from_secs(seconds)
    }

    #[test]
    fn a_server_stays_awake_for_a_minute_after_a_need_or_a_guard() {
        let (mut assertion, at) = (assertion(), clock());
        let polls = [(0, false, false), (1, true, true), (60, false, true), (61, false, false)];
        for (seconds, is_needed, is_held) in polls {
            assertion.poll(is_needed, at(seconds));
            assert_eq!(assertion.holder.is_some(), is_held, "{seconds} s");
        }
        assertion.acquire(at(62));
        assertion.poll(false, at(500));
        assert!(assertion.holder.is_some());
        assertion.release(at(600));
        assertion.poll(false, at(659));
        assert!(assertion.holder.is_some());
        assertion.poll(false, at(660));
        assert!(assertion.holder.is_none());
        assert!(!assertion.has_warned);
    }

    #[test]
    fn a_command_stays_awake_until_its_last_guard() {
        let (mut assertion, at) = (assertion(), clock());
        for _ in 0..2 {
            assertion.acquire(at(0));
            assertion.acquire(at(0));
            assertion.release(at(0));
            assert!(assertion.holder.is_some());
            assertion.release(at(0));
            assert!(assertion.holder.is_none());
        }
    }

    #[test]
    fn a_holder_that_ends_is_replaced_after_a_pause() -> std::io::Result<()> {
        let (mut assertion, at) = (assertion(), clock());
        assertion.poll(true, at(0));
        let holder = assertion.holder.as_mut().unwrap();
        holder.kill()?;
        holder.wait()?;
        assertion.poll(true, at(4));
        assert!(assertion.holder.is_none() && assertion.has_warned);
        assertion.poll(true, at(5));
        assert!(assertion.holder.is_some());
        assertion.stop();
        Ok(())
    }
}
