//! A systemd unit: `systemd.service(5)`, `systemd.exec(5)`; quoting as in `systemd.syntax(7)`.

use std::path::PathBuf;

use crate::host::part::Part;
use crate::host::root;
use crate::host::service::{Installation, Service, commands};
use crate::host::settings::Settings;

pub(crate) fn unit(part: Part) -> String {
    format!("pomona-{part}.service")
}

pub(super) fn path(part: Part) -> PathBuf {
    root::join("etc/systemd/system").join(unit(part))
}

/// The line that sets an environment variable.
pub(super) fn variable(name: &str, value: &str) -> String {
    format!("Environment={}\n", quoted(&format!("{name}={value}")))
}

pub(super) fn installation(service: &Service) -> Installation {
    let unit = unit(service.part);
    let reload: &[&str] = &["systemctl", "daemon-reload"];
    let enable: &[&str] = &["systemctl", "enable", &unit];
    // One that runs already is replaced.
    let restart: &[&str] = &["systemctl", "restart", &unit];
    Installation {
        path: path(service.part),
        content: content(service),
        load: commands(&[reload, enable, restart], false),
        log: format!("journalctl -u {unit}"),
    }
}

fn content(service: &Service) -> String {
    let words: Vec<String> = service.arguments().iter().map(|word| command_word(word)).collect();
    let environment: Vec<String> =
        service.environment.iter().map(|(name, value)| variable(name, value)).collect();
    // Restarted when it fails, not when it ends well: a rented machine that has left stays away.
    format!(
        "[Unit]\n\
         Description=Pomona {part}\n\
         Wants=network-online.target\n\
         After=network-online.target\n\
         \n\
         [Service]\n\
         ExecStart={command}\n\
         {environment}\
         User={user}\n\
         Restart=on-failure\n\
         RestartSec=2\n\
         TimeoutStopSec=20\n\
         LimitNOFILE=8192\n\
         NoNewPrivileges=yes\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        part = service.part,
        command = words.join(" "),
        environment = environment.concat(),
        user = service.user,
    )
}

/// Reads the configuration file and the variables from a unit that Pomona wrote.
pub(super) fn settings(content: &str) -> Settings {
    let mut settings = Settings::default();
    for line in content.lines() {
        if let Some(command) = line.strip_prefix("ExecStart=") {
            let words = unquoted(&command.replace("$$", "$"));
            let file = words.into_iter().skip_while(|word| word != "--config").nth(1);
            settings.file = file.map(PathBuf::from);
        }
        for assignment in line.strip_prefix("Environment=").map_or_default(unquoted) {
            if let Some((name, value)) = assignment.split_once('=') {
                settings.variables.insert(name.to_owned(), value.to_owned());
            }
        }
    }
    settings
}

/// The quoted words of a line; the reverse of [`quoted`].
fn unquoted(line: &str) -> Vec<String> {
    let line = line.replace("%%", "%");
    let (mut words, mut word, mut is_open) = (Vec::new(), String::new(), false);
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, is_open) {
            ('"', false) => is_open = true,
            ('"', true) => {
                is_open = false;
                words.push(std::mem::take(&mut word));
            }
            ('\\', true) => word.extend(chars.next().map(|c| match c {
                'n' => '\n',
                'r' => '\r',
                _ => c,
            })),
            (_, true) => word.push(c),
            (_, false) => {}
        }
    }
    words
}

/// One word, or one assignment: `%` begins a specifier everywhere, and a carriage return also ends a line.
fn quoted(text: &str) -> String {
    let inner = text.replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%");
    let inner = inner.replace('\n', "\\n").replace('\r', "\\r");
    format!("\"{inner}\"")
}

/// A word of a command: there `$` begins a variable as well.
fn command_word(text: &str) -> String {
    quoted(text).replace('$', "$$")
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
    fn a_unit_runs_as_its_user_with_everything_quoted() {
        let made = installation(&awkward());
        assert_eq!(made.path, PathBuf::from("/etc/systemd/system/pomona-node.service"));
        for line in [
            r#"ExecStart="/opt/pomona & co/pomona" "--config" "/etc/pomona \"x\".toml" "node""#,
            r#"Environment="POMONA_NODE_NAME=Ada's <mini> \\ $HOME""#,
            r#"Environment="POMONA_STATE=/home/ada/100%%""#,
            r#"Environment="MLX_TEXT=\"a\" </dict> & %%h\nUser=b\rUser=c""#,
            "User=ada",
            "Restart=on-failure",
        ] {
            assert!(made.content.lines().any(|own| own == line), "{line}: {}", made.content);
        }
    }
}
