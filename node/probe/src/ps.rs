//! What a Mac is busy with, from `ps -A -o %cpu= -o ucomm=`. XNU tells a process's CPU time only to its own user and to
//! the privileged `ps`, and camera drivers run as another user. `ps` also rates a compiler that has only just started.

/// Bytes that the kernel keeps of a process's name (`MAXCOMLEN`).
const NAME_BYTES: usize = 16;

/// Processes that show an activity.
pub(crate) struct ProcessGroup {
    /// Beginnings of their names.
    names: &'static [&'static str],
    /// Percent of a core above which one of them is at work.
    busy_percent: f32,
}

/// Processes that build or index.
pub(crate) const BUILDERS: ProcessGroup = ProcessGroup {
    names: &[
        "SWBBuildService",
        "XCBBuildService",
        "xcodebuild",
        "SourceKitService",
        "sourcekit-lsp",
        "swift-build",
        "swift-frontend",
        "clang",
        "rustc",
        "rust-analyzer",
        "clippy-driver",
    ],
    busy_percent: 10.0,
};

/// Processes in which VideoToolbox encodes or decodes.
pub(crate) const CODECS: ProcessGroup =
    ProcessGroup { names: &["VTDecoderXPCService", "VTEncoderXPCService"], busy_percent: 10.0 };

/// The driver of external cameras, which sleeps while they are off.
pub(crate) const EXTERNAL_CAMERAS: ProcessGroup =
    ProcessGroup { names: &["UVCAssistant"], busy_percent: 1.0 };

impl ProcessGroup {
    /// Whether one of its processes is at work; `None` if `ps` listed nothing.
    pub(crate) fn is_busy(&self, listing: &str) -> Option<bool> {
        rows(listing).next()?;
        Some(self.members(listing).any(|(percent, _)| percent > self.busy_percent))
    }

    /// Its processes with their CPU percent, and no others.
    pub(crate) fn describe(&self, listing: &str) -> String {
        let members = self.members(listing).map(|(percent, name)| format!("{name} {percent} %"));
        members.collect::<Vec<_>>().join("\n")
    }

    fn members<'a>(&self, listing: &'a str) -> impl Iterator<Item = (f32, &'a str)> {
        rows(listing).filter(|(_, name)| {
            let mut kept = self.names.iter().map(|known| known.get(..NAME_BYTES).unwrap_or(known));
            kept.any(|known| name.starts_with(known))
        })
    }
}

fn rows(listing: &str) -> impl Iterator<Item = (f32, &str)> {
    listing.lines().filter_map(|line| {
        let (percent, name) = line.trim().split_once(' ')?;
        // Some locales have a decimal comma.
        Some((percent.replace(',', ".").parse().ok()?, name.trim_start()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: &str =
        "  0.0 launchd         \n 55.1 Google Chrome He\n  0.4 SourceKitService\n  0.0 UVCAssistant    \n";

    #[test]
    fn only_busy_processes_count_as_activity() {
        for (group, row) in [
            (BUILDERS, " 98.2 SWBBuildService "),
            (BUILDERS, "740.0 rustc           "),
            (BUILDERS, " 12,5 clang++         "),
            (CODECS, " 14.0 VTDecoderXPCServ"),
            (EXTERNAL_CAMERAS, "  3.1 UVCAssistant    "),
        ] {
            assert_eq!(group.is_busy(IDLE), Some(false), "{row}");
            assert_eq!(group.is_busy(&format!("{IDLE}{row}\n")), Some(true), "{row}");
        }
    }

    #[test]
    fn activity_is_unavailable_without_a_process_list() {
        assert_eq!(BUILDERS.is_busy(""), None);
        assert_eq!(BUILDERS.is_busy("ps: illegal option\n"), None);
    }

    #[test]
    fn a_description_names_no_other_programs() {
        assert_eq!(BUILDERS.describe(IDLE), "SourceKitService 0.4 %");
    }
}
