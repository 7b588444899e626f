//! A launchd daemon: `launchd.plist(5)`, `launchctl(1)`.

use std::path::PathBuf;

use crate::host::log_rotation::log_path;
use crate::host::part::Part;
use crate::host::root;
use crate::host::service::{Installation, Service, commands};
use crate::host::settings::Settings;

pub(super) fn path(part: Part) -> PathBuf {
    root::join(format!("Library/LaunchDaemons/dev.pomona.{part}.plist"))
}

/// The line that sets an environment variable.
pub(super) fn variable(name: &str, value: &str) -> String {
    format!("    <key>{}</key><string>{}</string>\n", escaped(name), escaped(value))
}

pub(super) fn installation(service: &Service) -> Installation {
    let label = format!("dev.pomona.{}", service.part);
    let path = path(service.part);
    let place = path.to_string_lossy().into_owned();
    let target = format!("system/{label}");
    let log = log_path(&service.state, service.part);
    // One that is loaded already is replaced.
    let mut load = commands(&[&["launchctl", "bootout", &target]], true);
    load.extend(commands(&[&["launchctl", "bootstrap", "system", &place]], false));
    Installation {
        path,
        content: plist(service, &label, &log.to_string_lossy()),
        load,
        log: log.to_string_lossy().into_owned(),
    }
}

fn plist(service: &Service, label: &str, log: &str) -> String {
    let string = |text: &str| format!("<string>{}</string>", escaped(text));
    let arguments: Vec<String> =
        service.arguments().iter().map(|word| format!("    {}\n", string(word))).collect();
    let environment: Vec<String> =
        service.environment.iter().map(|(name, value)| variable(name, value)).collect();
    // Restarted when it fails, not when it ends well: a rented machine that has left stays away.
    // Interactive: launchd would slow a standard job down, and its engine with it.
    // No `NumberOfFiles`: in a daemon it also sets the system's `kern.maxfiles`. The process raises its own limit.
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<!DOCTYPE plist PUBLIC "-//Apple//DTD PLIST 1.0//EN" "http://www.apple.com/DTDs/PropertyList-1.0.dtd">
<plist version="1.0">
<dict>
  <key>Label</key>{label}
  <key>ProgramArguments</key>
  <array>
{arguments}  </array>
  <key>EnvironmentVariables</key>
  <dict>
{environment}  </dict>
  <key>UserName</key>{user}
  <key>RunAtLoad</key><true/>
  <key>KeepAlive</key>
  <dict><key>SuccessfulExit</key><false/></dict>
  <key>ThrottleInterval</key><integer>2</integer>
  <key>ExitTimeOut</key><integer>20</integer>
  <key>ProcessType</key><string>Interactive</string>
  <key>StandardErrorPath</key>{log}
</dict>
</plist>
"#,
        label = string(label),
        arguments = arguments.concat(),
        environment = environment.concat(),
        user = string(&service.user),
        log = string(log),
    )
}

/// Reads the configuration file and the variables from a property list that Pomona wrote.
pub(super) fn settings(content: &str) -> Settings {
    let mut arguments = between(content, "<array>", "</array>").split("<string>");
    let file = arguments.find(|word| word.starts_with("--config<")).and_then(|_| arguments.next());
    let entries = between(content, "<key>EnvironmentVariables</key>", "</dict>").split("<key>");
    let variable = |entry: &str| {
        let (name, rest) = entry.split_once("</key>")?;
        Some((unescaped(name), unescaped(between(rest, "<string>", "</string>"))))
    };
    Settings {
        file: file.map(|word| unescaped(between(word, "", "</string>")).into()),
        variables: entries.filter_map(variable).collect(),
        ..Settings::default()
    }
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let inner = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    inner.map_or("", |(inner, _)| inner)
}

fn unescaped(text: &str) -> String {
    text.replace("&lt;", "<").replace("&gt;", ">").replace("&#13;", "\r").replace("&amp;", "&")
}

/// An XML parser would turn a bare carriage return into a newline.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\r', "&#13;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::service::samples::awkward;

    #[test]
    fn settings_are_read_back_from_the_file() {
        let service = awkward();
        let read = settings(&installation(&service).content);
        assert_eq!(read.file, service.config);
        let written = std::collections::BTreeMap::from_iter(service.environment);
        assert_eq!(read.variables, written);
    }

    #[test]
    fn a_daemon_runs_as_its_user_with_everything_escaped() {
        let made = installation(&awkward());
        assert_eq!(made.path, PathBuf::from("/Library/LaunchDaemons/dev.pomona.node.plist"));
        for part in [
            "<key>UserName</key><string>ada</string>",
            "<string>/opt/pomona &amp; co/pomona</string>\n    <string>--config</string>",
            "<key>POMONA_NODE_NAME</key><string>Ada's &lt;mini&gt; \\ $HOME</string>",
            "<key>MLX_TEXT</key><string>\"a\" &lt;/dict&gt; &amp; %h\nUser=b&#13;User=c</string>",
            "<dict><key>SuccessfulExit</key><false/></dict>",
            "<key>StandardErrorPath</key><string>/home/ada/100%/node.log</string>",
        ] {
            assert!(made.content.contains(part), "{part}: {}", made.content);
        }
        assert!(!made.content.contains("ResourceLimits"), "{}", made.content);
        assert_eq!(made.content.matches("<dict>").count(), made.content.matches("</dict>").count());
        let last = &made.load.last().map(|(command, may_fail)| (command.join(" "), *may_fail));
        let bootstrap = "launchctl bootstrap system /Library/LaunchDaemons/dev.pomona.node.plist";
        assert_eq!(*last, Some((bootstrap.to_owned(), false)));
    }
}
