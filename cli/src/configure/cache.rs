//! `pomona cache`: shows and clears this machine's KV cache on disk.

use anyhow::Context;
use pomona_cluster_config::{Config, DiskCacheConfig};
use pomona_node::disk_cache::{self, DiskCacheOff, Status};

use crate::arguments::CacheCommand;
use crate::host::part::Part;
use crate::host::settings;
use crate::terminal::{format, tables};

/// A reason as its name in JSON and its text.
type Reason = (&'static str, &'static str);

pub(crate) fn run(config: &Config, command: Option<&CacheCommand>, json: bool) -> anyhow::Result<()> {
    match command {
        None | Some(CacheCommand::Show) => show(&settings::running_config(config, Part::Node), json),
        Some(CacheCommand::Clear) => clear(config, json),
    }
}

fn show(config: &Config, json: bool) -> anyhow::Result<()> {
    let status = disk_cache::status(config)
        .with_context(|| format!("cannot read the disk cache in {}", config.state.display()))?;
    let bounds = &config.disk_cache;
    if json {
        tables::print_json(&serde_json::json!({
            "off": status.off.map(|off| off_reason(off).0),
            "writes_paused": pause_reason(&status, bounds).map(|(name, _)| name),
            "folder": status.folder.to_string_lossy(),
            "files": status.usage.files,
            "bytes": status.usage.bytes,
            "limit_bytes": status.limit_bytes,
            "free_disk_bytes": status.free_disk_bytes,
            "written_today_bytes": status.written_today_bytes,
            "daily_write_bytes": bounds.daily_write_bytes(),
            "copied_today_bytes": status.copied_today_bytes,
            "daily_copy_bytes": status.daily_copy_bytes,
            "max_age_s": bounds.max_age_s(),
            "counters": status.counters,
        }));
    } else {
        tables::say(&describe(&status, bounds));
    }
    Ok(())
}

fn clear(config: &Config, json: bool) -> anyhow::Result<()> {
    let deleted = disk_cache::clear(config)
        .with_context(|| format!("cannot clear the disk cache in {}", config.state.display()))?;
    if json {
        tables::print_json(&deleted);
    } else {
        let blocks = format::counted(deleted.files, "block");
        tables::say(&format!("Deleted {blocks} ({}) from the disk cache.", gib(deleted.bytes)));
    }
    Ok(())
}

fn describe(status: &Status, bounds: &DiskCacheConfig) -> String {
    let state = match (status.off, pause_reason(status, bounds)) {
        (Some(off), _) => format!("off: {}", off_reason(off).1),
        (None, Some((_, why))) => format!("on, but nothing is written: {why}"),
        (None, None) => "on".to_owned(),
    };
    let (usage, counters) = (status.usage, status.counters);
    let blocks = |count: u64| format::counted(count, "block");
    let size = format!("{} of {}, in {}", gib(usage.bytes), gib(status.limit_bytes), blocks(usage.files));
    let today = format!("{} of {}", gib(status.written_today_bytes), gib(bounds.daily_write_bytes()));
    let age = format!("{} after the last use", format::counted(bounds.max_age_days, "day"));
    let read = format!("{}, {}", blocks(counters.read), gib(counters.read_bytes));
    let failed = format!("{} damaged, {} not written", counters.missed_damaged, counters.dropped_write_error);
    let rows = [
        ("Disk cache", state),
        ("Folder", status.folder.display().to_string()),
        ("Size", size),
        ("Written today", today),
        ("Standby copies", describe_copies(status)),
        ("Kept for", age),
        ("Read", read),
        ("Errors", failed),
    ];
    rows.map(|(name, value)| format!("{name:<16}{value}")).join("\n")
}

fn describe_copies(status: &Status) -> String {
    let today = format!("{} of {} today", gib(status.copied_today_bytes), gib(status.daily_copy_bytes));
    match status.counters.dropped_copy_limit {
        0 => today,
        dropped => format!("{today}; {dropped} dropped so far at this half of disk_cache.daily_write_mib"),
    }
}

fn off_reason(off: DiskCacheOff) -> Reason {
    match off {
        DiskCacheOff::Configuration => ("configuration", "disk_cache.max_mib or POMONA_DISK_CACHE_MIB is 0"),
        DiskCacheOff::NoEngine => ("no_engine", "this node does not run Pomona's engine"),
        DiskCacheOff::Rented => ("rented", "this machine is rented"),
        DiskCacheOff::RoleUnknown => ("role_unknown", "no coordinator has sent this node its role yet"),
    }
}

fn pause_reason(status: &Status, bounds: &DiskCacheConfig) -> Option<Reason> {
    // Writes stop up to one block before a limit.
    let block = status.refused_today_bytes;

    if status.off.is_some() {
        None
    } else if status.free_disk_bytes.is_some_and(|free| free < bounds.min_free_bytes().saturating_add(block))
    {
        Some(("low_disk", "the disk has less free space than disk_cache.min_free_mib"))
    } else if status.written_today_bytes.saturating_add(block.max(1)) > bounds.daily_write_bytes() {
        Some(("daily_limit", "today's writes have reached disk_cache.daily_write_mib"))
    } else {
        None
    }
}

fn gib(bytes: u64) -> String {
    format::gib(bytes as f64)
}

#[cfg(test)]
mod tests {
    use pomona_node::disk_cache::{Counters, Usage};

    use super::*;

    const GIB: u64 = 1 << 30;

    fn status() -> Status {
        Status {
            off: None,
            folder: "kv-cache".into(),
            usage: Usage::default(),
            limit_bytes: GIB,
            free_disk_bytes: None,
            written_today_bytes: 0,
            copied_today_bytes: 3 * GIB,
            daily_copy_bytes: 32 * GIB,
            refused_today_bytes: 0,
            counters: Counters::default(),
        }
    }

    #[test]
    fn writes_count_as_paused_from_a_refusal_until_there_is_room_for_that_block() {
        let bounds = DiskCacheConfig::default();
        let reason = |status: &Status| pause_reason(status, &bounds).map(|(name, _)| name);
        let nearly_used = Status { written_today_bytes: bounds.daily_write_bytes() - 100, ..status() };
        let nearly_full = Status { free_disk_bytes: Some(bounds.min_free_bytes() + 100), ..status() };

        for (mut status, name) in [(nearly_used, "daily_limit"), (nearly_full, "low_disk")] {
            assert_eq!(reason(&status), None);
            status.refused_today_bytes = 101;
            assert_eq!(reason(&status), Some(name));
        }
        assert_eq!(reason(&Status { refused_today_bytes: 101, ..status() }), None, "there is room again");
    }

    #[test]
    fn dropped_copies_name_the_setting_that_limits_them() {
        let mut status = status();
        let today = format!("{} of {} today", gib(3 * GIB), gib(32 * GIB));
        assert_eq!(describe_copies(&status), today);
        status.counters.dropped_copy_limit = 2;
        let text = describe_copies(&status);
        assert!(text.starts_with(&format!("{today}; 2 dropped")), "{text}");
        assert!(text.ends_with("daily_write_mib"), "{text}");
    }

    #[test]
    fn the_first_line_says_why_nothing_is_written() {
        for (off, free_gib, written_gib, expected) in [
            (None, Some(10), 63, "on"),
            (None, None, 0, "on"),
            (None, Some(9), 0, "min_free_mib"),
            (None, Some(10), 64, "daily_write_mib"),
            (Some(DiskCacheOff::Rented), Some(9), 64, "off: this machine is rented"),
        ] {
            let status = Status {
                off,
                free_disk_bytes: free_gib.map(|free: u64| free * GIB),
                written_today_bytes: written_gib * GIB,
                ..status()
            };
            let text = describe(&status, &DiskCacheConfig::default());
            assert!(text.lines().next().unwrap().ends_with(expected), "{text}");
        }
    }
}
