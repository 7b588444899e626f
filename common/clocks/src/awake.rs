//! Keeps a Mac on mains awake, with one `caffeinate` for the whole process. With default settings even a mini sleeps
//! when it gets no input (omlx#1081).
//!
//! Only `-i` stops the idle timer, and macOS heeds it on battery too. `-s` acts on mains only, but alone it leaves a Mac
//! in dark wake, without its graphics, and it keeps a closed laptop running (powerd's `PMAssertions.c`). So the options
//! follow the power source.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a server stays awake after the last need: the next request or chunk comes soon.
const LINGER: Duration = Duration::from_mins(1);
/// Shortest time between a start of `caffeinate` and the one that replaces it after a failure.
const RESTART_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of reading the power source, while the machine is to stay awake.
const SOURCE_INTERVAL: Duration = Duration::from_secs(5);

static ASSERTION: OnceLock<Mutex<Assertion>> = OnceLock::new();

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerSource {
    DesktopOnMains,
    LaptopOnMains,
    /// A laptop's own, or a UPS.
    Battery,
}

/// Lets this process prevent sleep. Without this call, [`keep_awake`] and [`stay_awake`] do nothing.
/// `read_source` may block: a thread of its own calls it.
pub fn enable_sleep_prevention(read_source: fn() -> Option<PowerSource>) {
    ASSERTION.get_or_init(|| Mutex::new(Assertion::new(caffeinate, read_source)));
}

/// Prevents sleep while `is_needed` holds and for a minute more, and never returns.
pub async fn keep_awake(is_needed: impl Fn() -> bool) {
    while ASSERTION.get().is_some() {
        let is_needed = is_needed();
        update(|assertion, now| assertion.poll(is_needed, now));
        crate::tick(POLL_INTERVAL).await;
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
    let Some(shared) = ASSERTION.get() else {
        return;
    };
    let (mut assertion, now) = (lock(shared), Instant::now());
    change(&mut assertion, now);

    if assertion.is_wanted(now) && !assertion.is_watched {
        let watcher = std::thread::Builder::new().name("power-source".into());
        assertion.is_watched = watcher.spawn(move || watch_source(shared)).is_ok();
    }
}

/// Follows the power source until the machine may sleep again. Commands need this too, and have no runtime.
fn watch_source(shared: &Mutex<Assertion>) {
    let read_source = lock(shared).read_source;
    loop {
        let source = read_source();
        let (mut assertion, now) = (lock(shared), Instant::now());
        assertion.set_source(source, now);
        if !assertion.is_wanted(now) {
            // The reading would be stale at the next need.
            (assertion.is_watched, assertion.source) = (false, None);
            return;
        }

        drop(assertion);
        std::thread::sleep(SOURCE_INTERVAL);
    }
}

fn lock(shared: &Mutex<Assertion>) -> MutexGuard<'_, Assertion> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The option of `caffeinate` for a power source; `None` lets the Mac sleep.
fn option_for(source: Option<PowerSource>) -> Option<&'static str> {
    match source {
        Some(PowerSource::DesktopOnMains) => Some("-is"),
        Some(PowerSource::LaptopOnMains) => Some("-i"),
        Some(PowerSource::Battery) => None,
        // This one cannot drain a battery.
        None => Some("-s"),
    }
}

/// `-w` ends it with this process, however that ends.
fn caffeinate(option: &str) -> Command {
    let mut command = Command::new("caffeinate");
    command.args([option, "-w", &std::process::id().to_string()]);
    command
}

struct Holder {
    process: Child,
    option: &'static str,
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// The process that holds the machine awake, and the reasons for it.
struct Assertion {
    command: fn(&str) -> Command,
    read_source: fn() -> Option<PowerSource>,
    source: Option<PowerSource>,
    /// Whether a thread keeps `source` current.
    is_watched: bool,
    holder: Option<Holder>,
    guards: usize,
    /// Without polls, nothing would end a lingering holder.
    is_polled: bool,
    last_needed: Option<Instant>,
    last_start: Option<Instant>,
    has_warned: bool,
}

impl Assertion {
    fn new(command: fn(&str) -> Command, read_source: fn() -> Option<PowerSource>) -> Self {
        Self {
            command,
            read_source,
            source: None,
            is_watched: false,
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

    fn set_source(&mut self, source: Option<PowerSource>, now: Instant) {
        // One failed reading must not send a busy desktop into dark wake, which only input ends.
        if source.is_some() || self.source != Some(PowerSource::DesktopOnMains) {
            self.source = source;
        }
        self.reconcile(now);
    }

    fn is_wanted(&self, now: Instant) -> bool {
        self.guards > 0 || self.last_needed.is_some_and(|at| now - at < LINGER)
    }

    fn reconcile(&mut self, now: Instant) {
        if let Some(Ok(Some(status))) = self.holder.as_mut().map(|holder| holder.process.try_wait()) {
            self.holder = None;
            self.warn_once(&status);
        }

        let Some(option) = option_for(self.source).filter(|_| self.is_wanted(now)) else {
            return self.stop();
        };
        let is_due = match &self.holder {
            Some(holder) => holder.option != option,
            None => self.last_start.is_none_or(|at| now - at >= RESTART_INTERVAL),
        };
        if is_due {
            self.start(option, now);
        }
    }

    /// Ends an earlier holder afterwards.
    fn start(&mut self, option: &'static str, now: Instant) {
        self.last_start = Some(now);
        let mut command = (self.command)(option);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());

        // In a group of its own it misses Ctrl-C, which would look like its failure.
        match command.process_group(0).spawn() {
            Ok(process) => self.holder = Some(Holder { process, option }),
            Err(error) => {
                self.holder = None;
                self.warn_once(&error);
            }
        }
    }

    fn stop(&mut self) {
        if self.holder.take().is_some() {
            self.last_start = None;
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
        let holder = |_: &str| {
            let mut command = Command::new("sleep");
            command.arg("600");
            command
        };
        Assertion::new(holder, || None)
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
    fn the_holder_follows_the_power_source() {
        use PowerSource::{Battery, DesktopOnMains, LaptopOnMains};
        let (mut assertion, at) = (assertion(), clock());
        assertion.acquire(at(0));

        for (source, expected) in [
            (None, Some("-s")),
            (Some(LaptopOnMains), Some("-i")),
            (Some(Battery), None),
            (Some(LaptopOnMains), Some("-i")),
            (None, Some("-s")),
            (Some(DesktopOnMains), Some("-is")),
            (None, Some("-is")),
            (Some(Battery), None),
        ] {
            assertion.set_source(source, at(1));
            assert_eq!(assertion.holder.as_ref().map(|holder| holder.option), expected, "{source:?}");
        }

        assertion.release(at(2));
        assertion.set_source(Some(DesktopOnMains), at(3));
        assert!(assertion.holder.is_none() && !assertion.has_warned);
    }

    #[test]
    fn a_holder_that_ends_is_replaced_after_a_pause() -> std::io::Result<()> {
        let (mut assertion, at) = (assertion(), clock());
        assertion.poll(true, at(0));
        let holder = &mut assertion.holder.as_mut().unwrap().process;
        holder.kill()?;
        holder.wait()?;
        assertion.poll(true, at(4));
        assert!(assertion.holder.is_none() && assertion.has_warned);
        assertion.poll(true, at(5));
        assert!(assertion.holder.is_some());
        Ok(())
    }
}
