//! macOS: macmon for power, `proc_pid_rusage` for footprints, `memorystatus` for pressure, `notify(3)` for the thermal
//! state. What programs tell is in [`crate::tools`].
//! Type-checked from Linux; not run on a Mac yet.
#![expect(unsafe_code, reason = "calls into libSystem; each block states its contract")]

use std::ffi::{CStr, CString};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::machine::conditions::{Conditions, Rail};
use pomona_common::machine::report::Thermal;
use pomona_common::unit::{Bytes, Percent, Reading, Watts};
use sysinfo::System;

use crate::power_channels::{Channels, Power, Sample};
use crate::sensor::RawValues;
use crate::tools::output;
pub(crate) use crate::tools::{has_battery, listener};
use crate::xnu::{self, Pages};

pub(crate) const POWER_SOURCE: &str = "macmon";
/// Milliseconds over which macmon averages: one report.
const SAMPLE_MS: u32 = 1000;
/// Age after which readings of the power sensors are dropped: their thread hangs, or has ended.
const MAX_READING_AGE: Duration = Duration::from_secs(30);
const PRESSURE_LEVEL: &CStr = c"kern.memorystatus_vm_pressure_level";

/// The latest readings, taken by a thread of their own: macmon's sampler blocks for the sampling
/// period and may not move between threads.
pub(crate) struct Sensors {
    power: Arc<LatestPower>,
    host: libc::mach_port_t,
    /// Length of the kernel's `vm_statistics64`, once it has answered. libc's is longer than that of macOS 26, which
    /// logs an error for each such call (omlx#2983). A fixed shorter one fails on macOS 27 (omlx#1749).
    statistics_words: AtomicU32,
}

/// With the time of its sample.
type LatestPower = Mutex<Option<(Power, Instant)>>;

impl Sensors {
    pub(crate) fn new(power: bool) -> Self {
        let latest = Arc::new(Mutex::new(None));
        if power {
            let weak = Arc::downgrade(&latest);
            std::thread::spawn(move || sample_power(&weak));
        }
        Self {
            power: latest,
            // SAFETY: no arguments; the port is kept for the life of the process.
            #[expect(deprecated, reason = "libc points to a crate of its own for this one call")]
            host: unsafe { libc::mach_host_self() },
            statistics_words: AtomicU32::new(libc::HOST_VM_INFO64_COUNT),
        }
    }

    /// Watts of the whole system with the source, and by rail.
    pub(crate) fn power(&mut self) -> (Reading<Watts>, String, Vec<Rail>) {
        let power = self.latest_power();
        match power.total {
            Some(watts) => (Reading::Measured(watts), POWER_SOURCE.to_owned(), power.rails),
            None => (Reading::Unavailable, String::new(), Vec::new()),
        }
    }

    /// macmon's thread ends on chips that it does not know.
    fn latest_power(&self) -> Power {
        let latest = self.power.lock().clone();
        latest.filter(|(_, at)| at.elapsed() < MAX_READING_AGE).map_or_default(|(power, _)| power)
    }

    /// The load of the GPU and the compressor.
    pub(crate) fn conditions(&mut self) -> Conditions {
        Conditions {
            gpu: Reading::measured(self.latest_power().gpu_load),
            compressed: Reading::measured(self.pages().map(|pages| pages.compressed())),
            ..Conditions::default()
        }
    }

    /// Bytes written to swap since the system started.
    pub(crate) fn swapped_out(&self) -> Option<Bytes> {
        Some(self.pages()?.swapped_out())
    }

    /// sysinfo's figure includes the pages that other programs use.
    pub(crate) fn available_memory(&self, _system: &System) -> Reading<Bytes> {
        Reading::measured(self.pages().map(|pages| pages.available()))
    }

    pub(crate) fn pressure(&self) -> Reading<Percent> {
        Reading::measured(sysctl_number(PRESSURE_LEVEL).and_then(|level| xnu::pressure(level, self.pages())))
    }

    pub(crate) fn raw_values(&self) -> RawValues {
        let (level, pageable) = (sysctl_number(PRESSURE_LEVEL), sysctl_number(c"kern.memorystatus_level"));
        let pressure = format!("vm_pressure_level {level:?}, memorystatus_level {pageable:?}");
        let pages = self.pages().map_or_default(|pages| format!("{pages:?}"));
        let thermal = thermal_level().map_or_default(|level| level.to_string());
        let swap = output("sysctl", &["-n", "vm.swapusage"]).unwrap_or_default();
        RawValues::from([
            ("gpu", (POWER_SOURCE, String::new())),
            ("thermal", ("com.apple.system.thermalpressurelevel", thermal)),
            ("pressure", ("kern.memorystatus_vm_pressure_level", pressure)),
            ("memory_total", ("hw.memsize", String::new())),
            ("memory_available", ("host_statistics64", pages)),
            ("compressed", ("host_statistics64", String::new())),
            ("swap_used", ("vm.swapusage", swap)),
            ("swapped_out", ("host_statistics64", String::new())),
            ("footprint", ("proc_pid_rusage", String::new())),
            ("listen_backlog", ("kern.ipc.somaxconn", String::new())),
        ])
    }

    fn pages(&self) -> Option<Pages> {
        let mut statistics = std::mem::MaybeUninit::<libc::vm_statistics64>::zeroed();
        let mut count = self.statistics_words.swap(libc::HOST_VM_INFO64_COUNT, Ordering::Relaxed);
        // SAFETY: the buffer is a vm_statistics64, and the count is at most its length; the call
        // fills that much or fails. `sysconf` has no preconditions.
        let (status, page) = unsafe {
            let status = libc::host_statistics64(
                self.host,
                libc::HOST_VM_INFO64,
                statistics.as_mut_ptr().cast(),
                &raw mut count,
            );
            (status, libc::sysconf(libc::_SC_PAGESIZE))
        };
        if status != libc::KERN_SUCCESS {
            return None;
        }
        self.statistics_words.store(count.min(libc::HOST_VM_INFO64_COUNT), Ordering::Relaxed);

        // SAFETY: zeroed before and filled by a successful call; every bit pattern is valid.
        let statistics = unsafe { statistics.assume_init() };
        Some(Pages {
            page_bytes: u64::try_from(page).ok()?,
            free: statistics.free_count.into(),
            speculative: statistics.speculative_count.into(),
            active: statistics.active_count.into(),
            inactive: statistics.inactive_count.into(),
            file_backed: statistics.external_page_count.into(),
            purgeable: statistics.purgeable_count.into(),
            compressor: statistics.compressor_page_count.into(),
            swapouts: statistics.swapouts,
        })
    }
}

/// Ends when the probe is dropped, or at once on a machine without sensors. A panic leaves the process running, with
/// its power unavailable: one on an unknown chip would recur at every start.
fn sample_power(latest: &Weak<LatestPower>) {
    let Ok(mut sampler) = macmon::Sampler::new() else {
        return;
    };
    let mut channels = Channels::default();
    while let Some(latest) = latest.upgrade() {
        let metrics = sampler.get_metrics(SAMPLE_MS).ok();
        let failed = metrics.is_none();
        let sample = metrics.map(|metrics| Sample {
            system_watts: metrics.sys_power,
            cpu_watts: metrics.cpu_power,
            gpu_watts: metrics.gpu_power,
            ane_watts: metrics.ane_power,
            dram_watts: metrics.ram_power,
            gpu_load: metrics.gpu_active_ratio,
        });
        *latest.lock() = sample.map(|sample| (channels.read(sample), Instant::now()));
        if failed {
            std::thread::sleep(Duration::from_millis(u64::from(SAMPLE_MS)));
        }
    }
}

/// Whether a process exists, of any user; zombies do not count.
pub(crate) fn lives(pid: u32) -> bool {
    if let Some(info) = information(pid) {
        return info.pbi_status != libc::SZOMB;
    }
    // SAFETY: signal 0 is never delivered; the call only says whether it could be.
    let status = unsafe { libc::kill(pid as libc::pid_t, 0) };
    status != 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EPERM)
}

/// What a process is called, as reports of jetsam have it.
pub(crate) fn name(pid: u32) -> String {
    let name = information(pid).map(|info| info.pbi_name.map(|letter| letter as u8));
    let name = name.unwrap_or_default();
    let letters = name.split(|letter| *letter == 0).next().unwrap_or_default();
    String::from_utf8_lossy(letters).into_owned()
}

/// What the kernel tells of a process of this user.
fn information(pid: u32) -> Option<libc::proc_bsdinfo> {
    let size = size_of::<libc::proc_bsdinfo>() as libc::c_int;
    let mut info = std::mem::MaybeUninit::<libc::proc_bsdinfo>::zeroed();
    // SAFETY: the buffer is a proc_bsdinfo of the size that is given; the call fills it or fails.
    let filled = unsafe {
        let buffer = info.as_mut_ptr().cast();
        libc::proc_pidinfo(pid as libc::c_int, libc::PROC_PIDTBSDINFO, 0, buffer, size)
    };
    // SAFETY: zeroed before and filled by a successful call; every bit pattern is valid.
    (filled == size).then(|| unsafe { info.assume_init() })
}

/// What jetsam counts: `ri_phys_footprint` of `proc_pid_rusage`.
pub(crate) fn footprint(pid: u32) -> Reading<Bytes> {
    let mut info = std::mem::MaybeUninit::<libc::rusage_info_v4>::zeroed();
    // SAFETY: the buffer is a rusage_info_v4 and the flavour says so; the call fills it or fails.
    let status =
        unsafe { libc::proc_pid_rusage(pid as libc::c_int, libc::RUSAGE_INFO_V4, info.as_mut_ptr().cast()) };
    if status != 0 {
        return Reading::Unavailable;
    }
    // SAFETY: zeroed before and filled by a successful call; every bit pattern is valid.
    let info = unsafe { info.assume_init() };
    Reading::Measured(Bytes(info.ri_phys_footprint))
}

pub(crate) fn listen_backlog() -> Option<u32> {
    sysctl_number(c"kern.ipc.somaxconn")
}

// `notify.h` of libSystem, which the libc crate does not declare.
unsafe extern "C" {
    fn notify_register_check(name: *const libc::c_char, token: *mut libc::c_int) -> u32;
    fn notify_get_state(token: libc::c_int, state: *mut u64) -> u32;
    fn notify_cancel(token: libc::c_int) -> u32;
}

/// The thermal pressure that the system announces: `OSThermalPressureLevel` of
/// `OSThermalNotification.h`, which `NSProcessInfo.thermalState` is made of.
fn thermal_level() -> Option<u64> {
    let mut token = 0;
    let mut level = u64::MAX;
    // SAFETY: the name ends in NUL; token and level are valid for writes; the token is cancelled
    // once.
    let known = unsafe {
        let registered =
            notify_register_check(c"com.apple.system.thermalpressurelevel".as_ptr(), &raw mut token);
        registered == 0 && {
            let status = notify_get_state(token, &raw mut level);
            notify_cancel(token);
            status == 0
        }
    };
    known.then_some(level)
}

pub(crate) fn thermal() -> Reading<Thermal> {
    Reading::measured(match thermal_level() {
        Some(0) => Some(Thermal::Nominal),
        Some(1) => Some(Thermal::Fair),
        Some(2) => Some(Thermal::Serious),
        Some(3 | 4) => Some(Thermal::Critical),
        _ => None,
    })
}

/// The build of macOS, like `25B78`.
pub(crate) fn os_build() -> String {
    sysctl_text(c"kern.osversion")
}

/// The name of this start of the system, as panics give it.
pub(crate) fn boot_session() -> String {
    sysctl_text(c"kern.bootsessionuuid")
}

fn sysctl_number(name: &CStr) -> Option<u32> {
    Some(u32::from_ne_bytes(sysctl(name, 4)?.try_into().ok()?))
}

fn sysctl_text(name: &CStr) -> String {
    let bytes = sysctl(name, 64).unwrap_or_default();
    let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    CString::new(text).ok().and_then(|text| text.into_string().ok()).unwrap_or_default()
}

fn sysctl(name: &CStr, capacity: usize) -> Option<Vec<u8>> {
    let mut buffer = vec![0u8; capacity];
    let mut len = buffer.len();
    // SAFETY: the name ends in NUL, `len` is the buffer's size and is updated to what was written.
    let status = unsafe {
        libc::sysctlbyname(name.as_ptr(), buffer.as_mut_ptr().cast(), &raw mut len, std::ptr::null_mut(), 0)
    };
    buffer.truncate(len);
    (status == 0).then_some(buffer)
}
