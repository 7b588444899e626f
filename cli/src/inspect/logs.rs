//! `pomona logs`: finds this machine's log, and shows it with the system's own reader.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, anyhow, ensure};
use pomona_cluster_config::Config;

use crate::arguments::Logs;
use crate::host::log_rotation::log_path;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::service;
use crate::host::settings::Settings;

#[derive(Debug, PartialEq, Eq)]
enum Source {
    File(PathBuf),
    /// The journal of a systemd unit.
    Journal(String),
    /// A process that logs to a terminal or a pipe.
    Foreground,
}

/// What is known of the node or the coordinator.
#[derive(Debug, Default)]
struct Traces {
    running: Option<Settings>,
    /// Where its installed service logs.
    service: Option<Source>,
    /// A log that an uninstalled service left.
    leftover: Option<PathBuf>,
}

impl Traces {
    fn of(config: &Config, part: Part) -> Self {
        let file = log_path(&config.state, part);
        let service = service::is_installed(config, part).then(|| {
            if pomona_common::platform::is_macos() {
                Source::File(file.clone())
            } else {
                Source::Journal(service::unit(part))
            }
        });
        Self { running: Machine::of(config).running(part), service, leftover: file.exists().then_some(file) }
    }

    /// A running process comes before a service that it may have replaced.
    fn source(self) -> Option<Source> {
        match self.running {
            Some(Settings { log: Some(file), .. }) => Some(Source::File(file)),
            Some(Settings { on_terminal: true, .. }) => Some(Source::Foreground),
            Some(_) => self.service.or(Some(Source::Foreground)),
            None => self.service.or(self.leftover.map(Source::File)),
        }
    }
}

pub(crate) fn run(config: &Config, options: &Logs) -> anyhow::Result<()> {
    let mut parts = vec![Part::Node, Part::Coordinator];
    parts.retain(|part| options.part.as_deref().is_none_or(|given| given == part.name()));
    let mut traces: Vec<_> = parts.into_iter().map(|part| Traces::of(config, part)).collect();
    if traces.iter().any(|traces| traces.running.is_some()) {
        traces.retain(|traces| traces.running.is_some());
    }
    let mut sources: Vec<_> = traces.into_iter().filter_map(Traces::source).collect();
    sources.dedup();
    ensure!(
        !sources.is_empty(),
        "there is no log: Pomona is not running here, and no service is installed; start it with `pomona up`"
    );

    let mut reader = reader(&sources, options).context(
        "Pomona runs in the foreground, so its log is in the terminal that started it. To keep a log, add `2>> FILE` to \
         that command, or run `pomona node install-service` (or `pomona coordinator install-service`)",
    )?;
    let error = reader.exec();
    Err(anyhow!("cannot run {}: {error}", reader.get_program().display()))
}

/// Reads all sources of the first one's kind.
fn reader(sources: &[Source], options: &Logs) -> Option<Command> {
    let first = sources.iter().find(|source| **source != Source::Foreground)?;
    let is_journal = matches!(first, Source::Journal(_));
    // Unlike -f, tail's -F goes on after the log was rotated.
    let (program, follow) = if is_journal { ("journalctl", "-f") } else { ("tail", "-F") };
    let mut command = Command::new(program);
    command.args(["-n", &options.lines.to_string()]).args(options.follow.then_some(follow));
    command.args(is_journal.then_some("--no-pager"));

    for source in sources {
        match source {
            Source::File(file) if !is_journal => command.arg(file),
            Source::Journal(unit) if is_journal => command.args(["-u", unit]),
            _ => continue,
        };
    }
    Some(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_of_the_running_process_comes_first() {
        let journal = || Some(Source::Journal("unit".into()));
        let file = |path: &str| Some(Source::File(path.into()));
        let running = |log: Option<&str>, on_terminal| {
            Some(Settings { log: log.map(Into::into), on_terminal, ..Settings::default() })
        };
        for (running, service, source) in [
            (running(Some("mine"), false), journal(), file("mine")),
            (running(None, true), journal(), Some(Source::Foreground)),
            (running(None, false), journal(), journal()),
            (running(None, false), None, Some(Source::Foreground)),
            (None, journal(), journal()),
            (None, None, file("old")),
        ] {
            assert_eq!(Traces { running, service, leftover: Some("old".into()) }.source(), source);
        }
        assert_eq!(Traces::default().source(), None);
    }

    #[test]
    fn log_readers_get_line_count_and_optional_follow() {
        let line = |source: Source, follow| {
            let command = reader(&[source], &Logs { part: None, follow, lines: 7 }).unwrap();
            format!("{command:?}").replace('"', "")
        };
        assert_eq!(line(Source::File("/a.log".into()), false), "tail -n 7 /a.log");
        assert_eq!(line(Source::File("/a.log".into()), true), "tail -n 7 -F /a.log");
        assert_eq!(line(Source::Journal("x".into()), true), "journalctl -n 7 -f --no-pager -u x");
    }

    #[test]
    fn the_logs_of_node_and_coordinator_are_read_together() {
        let line = |sources: [Source; 2]| {
            let command = reader(&sources, &Logs { part: None, follow: false, lines: 7 }).unwrap();
            format!("{command:?}").replace('"', "")
        };

        assert_eq!(line(["/a", "/b"].map(|file| Source::File(file.into()))), "tail -n 7 /a /b");
        assert_eq!(
            line(["a", "b"].map(|unit| Source::Journal(unit.into()))),
            "journalctl -n 7 --no-pager -u a -u b"
        );
        assert_eq!(line([Source::Foreground, Source::File("/b".into())]), "tail -n 7 /b");
    }
}
