//! What `pmset` and `ioreg` of macOS print, read without a Mac at hand: the forms are those of
//! `man pmset` and of macOS 13 to 26.

use pomona_common::machine::conditions::Supply;

/// What feeds a Mac.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PowerSupply {
    /// False on a battery and on a UPS.
    pub is_mains: bool,
    /// Whether it has a battery of its own.
    pub has_battery: bool,
}

/// `pmset -g batt`. Model names of newer Macs do not tell a laptop, but its battery does.
pub(crate) fn power_supply(text: &str) -> Option<PowerSupply> {
    let (_, source) = text.lines().next()?.split_once("drawing from ")?;
    Some(PowerSupply {
        is_mains: source.starts_with("'AC Power'"),
        has_battery: text.contains("InternalBattery"),
    })
}

/// `pmset -g batt`: what feeds the machine, and the charge of its battery in percent.
pub(crate) fn battery(text: &str) -> (Option<Supply>, Option<f32>) {
    let supply = match text.lines().next().unwrap_or_default() {
        line if line.contains("'AC Power'") => Some(Supply::Mains),
        line if line.contains("'Battery Power'") => Some(Supply::Battery),
        _ => None,
    };
    let charge = text
        .lines()
        .filter(|line| line.contains("InternalBattery"))
        .flat_map(str::split_whitespace)
        .find_map(|word| word.strip_suffix("%;")?.parse().ok());
    (supply, charge)
}

/// `pmset -g`: whether the machine saves power. Macs that also have a high power mode print `powermode`: 0 is automatic,
/// 1 low, 2 high.
pub(crate) fn low_power(text: &str) -> Option<bool> {
    let mut lines = text.lines().map(str::split_whitespace);
    lines.find_map(|mut words| match (words.next(), words.next()) {
        (Some("lowpowermode" | "powermode"), Some(value)) => Some(value == "1"),
        _ => None,
    })
}

/// `pmset -g`: minutes without input after which the machine sleeps, 0 for never.
pub(crate) fn sleep_minutes(text: &str) -> Option<u32> {
    let mut lines = text.lines().map(str::split_whitespace);
    lines.find_map(|mut words| match (words.next(), words.next()) {
        (Some("sleep"), Some(minutes)) => minutes.parse().ok(),
        _ => None,
    })
}

/// `pmset -g assertions`: the processes for which a `caffeinate -w` stops idle sleep. Each assertion's line is followed
/// by its details.
pub(crate) fn idle_sleep_preventers(text: &str) -> Vec<u32> {
    let pairs = text.lines().zip(text.lines().skip(1));
    let idle = pairs
        .filter(|(line, _)| line.contains("(caffeinate):") && line.contains(" PreventUserIdleSystemSleep "));
    idle.filter_map(|(_, details)| details.split_once("on behalf of Process ID ")?.1.trim().parse().ok())
        .collect()
}

/// `pmset -g assertions`: whether something holds an audio input.
pub(crate) fn microphone(text: &str) -> Option<bool> {
    (!text.is_empty()).then(|| text.contains("audio-in"))
}

/// `ioreg -r -k FrontCameraStreaming`: whether the built-in camera is on. The driver's class has another
/// name on each generation of chips, its properties do not. Nothing on a Mac without such a camera.
pub(crate) fn camera(text: &str) -> Option<bool> {
    let is_its = |line: &&str| {
        ["\"FrontCameraStreaming\"", "\"FrontCameraActive\""].iter().any(|key| line.contains(key))
    };
    let mut values = text.lines().filter(is_its).peekable();
    values.peek()?;
    Some(values.any(|line| line.trim_end().ends_with("= Yes")))
}

/// Whether a microphone or a camera is in use. `Some(false)` needs a reading of both; an external camera is known only
/// while it works.
pub(crate) fn capture(microphone: Option<bool>, camera: Option<bool>, cable: bool) -> Option<bool> {
    if cable || microphone == Some(true) || camera == Some(true) {
        return Some(true);
    }
    microphone.and(camera)
}

/// `ioreg -c IOHIDSystem -d 4`: seconds since the last input.
pub(crate) fn idle_s(text: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.contains("\"HIDIdleTime\""))?;
    let nanoseconds: u64 = line.rsplit('=').next()?.trim().parse().ok()?;
    Some(nanoseconds / 1_000_000_000)
}

/// `ioreg -n Root -d 1`: whether the screen of the person at the console is locked. Each login has an entry with a lock
/// of its own, and those behind the console usually are locked. With none at the console, all must be.
pub(crate) fn locked(text: &str) -> Option<bool> {
    let users = text.lines().find(|line| line.contains("\"IOConsoleUsers\""))?;
    let is_locked = |login: &str| login.contains("\"CGSSessionScreenIsLocked\"=Yes");

    let mut logins = users.split("},{");
    let at_console = logins.clone().find(|login| login.contains("\"kCGSSessionOnConsoleKey\"=Yes"));
    Some(at_console.map_or_else(|| logins.all(is_locked), is_locked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pmset_output_parses() {
        let on_battery = "Now drawing from 'Battery Power'\n -InternalBattery-0 (id=1234)\t87%; discharging; 4:12 remaining present: true\n";
        assert_eq!(battery(on_battery), (Some(Supply::Battery), Some(87.0)));
        assert_eq!(battery("Now drawing from 'AC Power'\n"), (Some(Supply::Mains), None));
        assert_eq!(battery(""), (None, None));
        assert_eq!(low_power(" womp                 1\n lowpowermode         1\n"), Some(true));
        assert_eq!(low_power(" lowpowermode         0\n"), Some(false));
        assert_eq!(low_power(" womp 1\n powermode            1\n"), Some(true));
        assert_eq!(low_power(" powermode            2\n"), Some(false));
        assert_eq!(low_power(" womp 1\n"), None);
        assert_eq!(
            sleep_minutes(" displaysleep 10\n sleep                1 (sleep prevented by caffeinate)\n"),
            Some(1)
        );
        assert_eq!(idle_s("    | |   \"HIDIdleTime\" = 12345678901\n"), Some(12));
    }

    #[test]
    fn only_the_lock_of_the_login_at_the_console_counts() {
        let front = r#"{"kCGSSessionOnConsoleKey"=Yes,"kCGSSessionUserIDKey"=501}"#;
        let front_locked = r#"{"CGSSessionScreenIsLocked"=Yes,"kCGSSessionOnConsoleKey"=Yes}"#;
        let behind = r#"{"kCGSSessionOnConsoleKey"=No,"kCGSSessionUserIDKey"=502}"#;
        let behind_locked = r#"{"kCGSSessionOnConsoleKey"=No,"CGSSessionScreenIsLocked"=Yes}"#;

        for (logins, expected) in [
            (&[front][..], false),
            (&[front_locked], true),
            (&[front, behind_locked], false),
            (&[behind_locked, front, behind_locked], false),
            (&[behind, front_locked], true),
            (&[behind_locked, behind_locked], true),
            (&[behind_locked, behind], false),
            (&[], false),
        ] {
            let text = format!("  \"IOConsoleUsers\" = ({})\n", logins.join(","));
            assert_eq!(locked(&text), Some(expected), "{text}");
        }
        assert_eq!(locked(""), None);
    }

    #[test]
    fn a_ups_is_neither_mains_nor_a_laptops_battery() {
        for (text, expected) in [
            ("Now drawing from 'AC Power'\n", Some((true, false))),
            (
                "Now drawing from 'AC Power'\n -InternalBattery-0 (id=1)\t80%; AC attached\n",
                Some((true, true)),
            ),
            ("Now drawing from 'Battery Power'\n -InternalBattery-0 (id=1)\t80%;\n", Some((false, true))),
            ("Now drawing from 'AC Power'\n -Back-UPS (id=1)\t100%; charged\n", Some((true, false))),
            ("Now drawing from 'UPS Power'\n -Back-UPS (id=1)\t90%; discharging\n", Some((false, false))),
            ("", None),
        ] {
            assert_eq!(power_supply(text).map(|one| (one.is_mains, one.has_battery)), expected, "{text}");
        }
    }

    #[test]
    fn only_an_idle_assertion_on_behalf_of_a_process_counts() {
        let assertion = |kind: &str, details: &str| {
            format!(
                "   pid 900(caffeinate): [0x000012a400018f01] 00:03:20 {kind} named: \"caffeinate command-line tool\"\n\
                 \tDetails: caffeinate asserting {details}\n\tLocalized=THE CAFFEINATE TOOL IS PREVENTING SLEEP.\n"
            )
        };
        let text = [
            "   PreventUserIdleSystemSleep     1\nListed by owning process:\n".to_owned(),
            assertion("PreventUserIdleSystemSleep", "forever"),
            assertion("PreventSystemSleep", "on behalf of Process ID 41"),
            assertion("PreventUserIdleSystemSleep", "on behalf of Process ID 42"),
            assertion("PreventUserIdleDisplaySleep", "on behalf of Process ID 43"),
        ];
        assert_eq!(idle_sleep_preventers(&text.concat()), [42]);
    }

    #[test]
    fn camera_alone_counts_as_capture() {
        let recording = microphone("Resources: audio-in BuiltInMicrophoneDevice");
        let silent = microphone("Resources: audio-out BuiltInSpeakerDevice");
        assert_eq!((recording, silent, microphone("")), (Some(true), Some(false), None));
        let built_in = |active: &str, streaming: &str| {
            camera(&format!(
                "+-o AppleH16CamIn  <class AppleH16CamIn, id 0x1000003a1, registered, matched, active>\n    {{\n      \"FrontCameraActive\" = {active}\n      \"FrontCameraStreaming\" = {streaming}\n      \"SensorType\" = Yes\n    }}\n"
            ))
        };
        let (off, on) = (built_in("No", "No"), built_in("No", "Yes"));
        assert_eq!((off, on, built_in("Yes", "No")), (Some(false), Some(true), Some(true)));
        assert_eq!(camera(""), None);

        assert_eq!(capture(silent, on, false), Some(true));
        assert_eq!(capture(recording, off, false), Some(true));
        assert_eq!(capture(silent, off, false), Some(false));
        assert_eq!(capture(silent, None, true), Some(true));
        assert_eq!(capture(silent, None, false), None);
        assert_eq!(capture(None, off, false), None);
    }
}
