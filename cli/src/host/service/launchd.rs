//! A launchd daemon: `launchd.plist(5)`, `launchctl(1)`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::json;

use crate::host::log_rotation::log_path;
use crate::host::part::Part;
use crate::host::root;
use crate::host::service::{Installation, Service, commands};
use crate::host::settings::Settings;

pub(super) fn path(part: Part) -> PathBuf {
    root::join(format!("Library/LaunchDaemons/dev.pomona.{part}.plist"))
}

/// The keys of a daemon's property list that Pomona reads back.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Daemon {
    program_arguments: Vec<String>,
    environment_variables: BTreeMap<String, plist::Value>,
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
    // No `NumberOfFiles`: in a daemon it also sets the system's `kern.maxfiles`. The process raises its own limit.
    let daemon = json!({
        "Label": label,
        "ProgramArguments": service.arguments(),
        "EnvironmentVariables": BTreeMap::from_iter(service.environment.clone()),
        "UserName": service.user,
        "RunAtLoad": true,
        // Restarted when it fails, not when it ends well: a rented machine that has left stays away.
        "KeepAlive": { "SuccessfulExit": false },
        "ThrottleInterval": 2,
        "ExitTimeOut": 20,
        // launchd would slow a standard job down, and its engine with it.
        "ProcessType": "Interactive",
        "StandardErrorPath": log,
    });
    let mut xml = Vec::new();
    // Strings, numbers and flags always go into memory.
    let _ = plist::to_writer_xml(&mut xml, &daemon);
    String::from_utf8_lossy(&xml).into_owned() + "\n"
}

/// Reads the program, its configuration file and its variables from a property list.
pub(super) fn read(content: &[u8]) -> Option<(PathBuf, Settings)> {
    let Daemon { program_arguments, environment_variables } = plist::from_bytes(content).ok()?;
    let file = program_arguments.iter().skip_while(|word| *word != "--config").nth(1).map(PathBuf::from);
    // launchd ignores variables that are no strings.
    let variables =
        environment_variables.into_iter().filter_map(|(name, value)| Some((name, value.into_string()?)));
    let settings = Settings { file, variables: variables.collect(), ..Settings::default() };
    Some((program_arguments.first()?.into(), settings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::service::samples::awkward;

    #[test]
    fn settings_are_read_back_from_xml_and_from_the_binary_form() {
        let service = awkward();
        let xml = installation(&service).content.into_bytes();
        let mut binary = Vec::new();
        plist::from_bytes::<plist::Value>(&xml).unwrap().to_writer_binary(&mut binary).unwrap();

        for content in [xml, binary] {
            let (program, settings) = read(&content).unwrap();
            assert_eq!((&program, &settings.file), (&service.program, &service.config));
            assert_eq!(settings.variables, BTreeMap::from_iter(service.environment.clone()));
        }
    }

    #[test]
    fn a_file_of_0_10_0_is_read() {
        let (program, settings) = read(include_bytes!("launchd-0.10.0.plist")).unwrap();

        assert_eq!(program, PathBuf::from("/opt/pomona & co/pomona"));
        assert_eq!(settings.file, Some("/opt/pomona & co/pomona.toml".into()));
        assert_eq!(settings.variables["POMONA_NODE_NAME"], "Ada's <mini>");
        assert_eq!(settings.variables["MLX_TEXT"], " a\nb\rc ");
    }

    #[test]
    fn a_daemon_runs_as_its_user_with_everything_escaped() {
        let made = installation(&awkward());
        assert_eq!(made.path, PathBuf::from("/Library/LaunchDaemons/dev.pomona.node.plist"));
        let daemon: serde_json::Value = plist::from_bytes(made.content.as_bytes()).unwrap();
        assert_eq!(daemon["UserName"], "ada");
        assert_eq!(daemon["KeepAlive"], json!({ "SuccessfulExit": false }));
        assert_eq!(daemon["StandardErrorPath"], "/home/ada/100%/node.log");
        // An XML parser would turn a bare carriage return into a newline.
        assert!(!made.content.contains('\r') && !made.content.contains("ResourceLimits"), "{}", made.content);
        let last = &made.load.last().map(|(command, may_fail)| (command.join(" "), *may_fail));
        let bootstrap = "launchctl bootstrap system /Library/LaunchDaemons/dev.pomona.node.plist";
        assert_eq!(*last, Some((bootstrap.to_owned(), false)));
    }
}
