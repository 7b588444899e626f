//! One round of the tools of macOS, as conditions and as raw values.

use pomona_common::machine::conditions::{Activity, Conditions};
use pomona_common::unit::{Percent, Reading};

use crate::sensor::{RawValues, lines_with};
use crate::{pmset, ps};

/// What each tool printed; empty if it failed.
#[derive(Default)]
pub(crate) struct ToolOutput {
    pub(crate) battery: String,
    pub(crate) settings: String,
    pub(crate) assertions: String,
    pub(crate) input: String,
    pub(crate) camera: String,
    pub(crate) root: String,
    pub(crate) processes: String,
}

impl ToolOutput {
    pub(crate) fn conditions(&self) -> Conditions {
        let (supply, battery) = pmset::battery(&self.battery);
        let capture = pmset::capture(
            pmset::microphone(&self.assertions),
            pmset::camera(&self.camera),
            ps::EXTERNAL_CAMERAS.is_busy(&self.processes).unwrap_or_default(),
        );
        Conditions {
            supply: Reading::measured(supply),
            battery: Reading::measured(battery.map(Percent)),
            low_power: Reading::measured(pmset::low_power(&self.settings)),
            activity: Activity {
                indexing: Reading::measured(ps::BUILDERS.is_busy(&self.processes)),
                video: Reading::measured(ps::CODECS.is_busy(&self.processes)),
                capture: Reading::measured(capture),
                locked: Reading::measured(pmset::locked(&self.root)),
                idle_s: Reading::measured(pmset::idle_s(&self.input)),
            },
            ..Conditions::default()
        }
    }

    /// Leaves out the names of users, devices and unrelated programs: people paste this into bug reports.
    pub(crate) fn raw_values(&self) -> RawValues {
        let capture = [
            format!("audio-in {}", self.assertions.matches("audio-in").count()),
            lines_with(&self.camera, &["FrontCameraStreaming", "FrontCameraActive"]),
            ps::EXTERNAL_CAMERAS.describe(&self.processes),
        ];
        let session_fields = self.root.replace([',', '{', '}'], "\n");
        RawValues::from([
            ("supply", ("pmset -g batt", lines_with(&self.battery, &["drawing from"]))),
            ("battery", ("pmset -g batt", lines_with(&self.battery, &["InternalBattery"]))),
            ("low_power", ("pmset -g", lines_with(&self.settings, &["powermode"]))),
            ("indexing", ("ps", ps::BUILDERS.describe(&self.processes))),
            ("video", ("ps", ps::CODECS.describe(&self.processes))),
            ("capture", ("pmset -g assertions, ioreg, ps", capture.join("\n"))),
            ("locked", ("ioreg -n Root", lines_with(&session_fields, &["ScreenIsLocked", "OnConsoleKey"]))),
            ("idle", ("ioreg -c IOHIDSystem", lines_with(&self.input, &["\"HIDIdleTime\""]))),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy_mac() -> ToolOutput {
        ToolOutput {
            assertions: "Resources: audio-out ada-headphones\n".into(),
            root: r#""IOConsoleUsers" = ({"kCGSSessionUserNameKey"="ada","CGSSessionScreenIsLocked"=Yes})"#
                .into(),
            processes: " 90.0 rustc\n  4.0 UVCAssistant\n 50.0 ada-diary\n".into(),
            ..ToolOutput::default()
        }
    }

    #[test]
    fn a_build_and_an_external_camera_are_activity() {
        let activity = busy_mac().conditions().activity;
        let readings = [activity.indexing, activity.video, activity.capture];
        assert_eq!(readings, [true, false, true].map(Reading::Measured));
        assert_eq!(ToolOutput::default().conditions(), Conditions::default());
    }

    #[test]
    fn raw_values_omit_user_names() {
        let raw = format!("{:?}", busy_mac().raw_values());
        assert!(raw.contains("rustc 90 %") && raw.contains("ScreenIsLocked"), "{raw}");
        assert!(!raw.contains("ada"), "{raw}");
    }
}
