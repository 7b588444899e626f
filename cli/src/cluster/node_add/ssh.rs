//! Runs commands on another machine with the operator's own `ssh`, over one login.

use std::fs::{self, File, Permissions};
use std::io::{IsTerminal, Read, Seek, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use indicatif::ProgressBar;
use pomona_common::ERROR_PREFIX;
use pomona_report::document::steers_terminal;
use tempfile::TempDir;

use crate::arguments::AddNode;
use crate::host::interrupt;

/// The status with which ssh reports its own failures.
const SSH_FAILED: i32 = 255;
const MAX_OUTPUT_BYTES: u64 = 1 << 20;
const MAX_REASON_CHARS: usize = 400;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time limit of an ssh that opens no connection.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(20);

/// Options that this command relies on. ssh takes the first value of an option, so they precede the user's.
const FIXED_OPTIONS: [&str; 5] = [
    "ControlMaster=auto",
    // Ends the login of a command that was killed.
    "ControlPersist=900",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
    "ForwardX11=no",
];
const DEFAULT_OPTIONS: [&str; 3] = ["ConnectTimeout=15", "ServerAliveInterval=10", "ServerAliveCountMax=6"];

pub(super) struct Ssh {
    destination: String,
    options: Vec<String>,
    /// Holds the socket of the shared login.
    _folder: TempDir,
}

/// Standard input of a remote command.
#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    Nothing,
    Text(&'a str),
    /// The time limit starts again whenever more of the file is read.
    File(&'a Path, &'a ProgressBar),
    /// The user's terminal, which also shows the output.
    Terminal,
}

pub(super) struct Output {
    pub(super) status: ExitStatus,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Output {
    /// The line that says why the command failed, safe for a terminal.
    pub(super) fn reason(&self) -> String {
        reason(&self.stderr).unwrap_or_else(|| self.status.to_string())
    }
}

impl Ssh {
    pub(super) fn new(arguments: &AddNode) -> anyhow::Result<Self> {
        check_destination(&arguments.destination)?;
        // A socket's path has at most 104 bytes, and TMPDIR on a Mac takes half of them.
        let folder = tempfile::Builder::new()
            .prefix("pomona-ssh.")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in("/tmp")
            .context("cannot create a folder in /tmp: free some space there")?;
        let mut options = vec![format!("ControlPath={}/login", folder.path().display())];
        options.extend(FIXED_OPTIONS.map(str::to_owned));
        options.extend(arguments.port.map(|port| format!("Port={port}")));
        options.extend(arguments.ssh_options.iter().cloned());
        options.extend(DEFAULT_OPTIONS.map(str::to_owned));
        if !std::io::stdin().is_terminal() {
            options.push("BatchMode=yes".to_owned());
        }
        Ok(Self { destination: arguments.destination.clone(), options, _folder: folder })
    }

    pub(super) fn destination(&self) -> &str {
        &self.destination
    }

    /// The host that ssh connects to, after the aliases of the user's configuration.
    pub(super) fn host(&self) -> anyhow::Result<String> {
        let output = execute(self.command(&["-G"]), Input::Nothing, LOCAL_TIMEOUT)?;
        let mut lines = output.stdout.lines();
        let host = lines.find_map(|line| line.strip_prefix("hostname "));
        host.map(str::to_owned).with_context(|| {
            format!(
                "ssh refuses its options ({}): check --ssh-option and your SSH configuration",
                output.reason()
            )
        })
    }

    /// Runs a command there. Only a failure of SSH itself, a timeout or Ctrl-C is an error.
    pub(super) fn run(&self, words: &[&str], input: Input<'_>, limit: Duration) -> anyhow::Result<Output> {
        let mut command = match input {
            Input::Terminal => self.command(&["-t", "-q"]),
            Input::Nothing | Input::Text(_) | Input::File(..) => self.command(&["-T"]),
        };
        command.arg(command_line(words));
        let mut output = execute(command, input, limit)?;
        if output.status.code() == Some(SSH_FAILED) {
            bail!(login_failure(&self.destination, &output.stderr));
        }
        if matches!(input, Input::Terminal) {
            output.stderr.push_str("\nthe reason is above");
        }
        Ok(output)
    }

    fn command(&self, flags: &[&str]) -> Command {
        let mut command = Command::new("ssh");
        for option in &self.options {
            command.arg("-o").arg(option);
        }
        command.args(flags).arg("--").arg(&self.destination);
        command
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        let _ = execute(self.command(&["-O", "exit"]), Input::Nothing, LOCAL_TIMEOUT);
    }
}

/// Output goes to files: the process that keeps the login could hold a pipe open.
fn execute(mut command: Command, input: Input<'_>, limit: Duration) -> anyhow::Result<Output> {
    let capture = || tempfile::tempfile().context("cannot create a temporary file: free some disk space");
    let (stdout, stderr) = (capture()?, capture()?);
    command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut upload = None;
    match input {
        Input::Nothing => command.stdin(Stdio::null()),
        Input::Text(_) => command.stdin(Stdio::piped()),
        Input::File(path, bar) => {
            let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
            bar.set_length(fs::metadata(path)?.len());
            upload = Some((file.try_clone()?, bar));
            command.stdin(file)
        }
        Input::Terminal => command.stdout(std::io::stderr()),
    };
    let mut child =
        command.spawn().context("cannot run ssh: install OpenSSH's client, or use `pomona token create`")?;
    let pipe = child.stdin.take();
    let ended = std::thread::scope(|scope| {
        if let (Some(mut pipe), Input::Text(text)) = (pipe, input) {
            // A command that ends without reading it reports its own error.
            scope.spawn(move || drop(pipe.write_all(text.as_bytes())));
        }
        let ended = wait(&mut child, upload, [&stdout, &stderr], limit);
        if ended.is_err() {
            let _ = child.kill();
            let _ = child.wait();
        }
        ended
    });
    if ended.is_err() && matches!(input, Input::Terminal) {
        // A killed ssh leaves the terminal in raw mode.
        let _ = Command::new("stty").arg("sane").status();
    }
    Ok(Output { status: ended?, stdout: text_of(stdout)?, stderr: text_of(stderr)? })
}

fn wait(
    child: &mut Child,
    mut upload: Option<(File, &ProgressBar)>,
    outputs: [&File; 2],
    limit: Duration,
) -> anyhow::Result<ExitStatus> {
    let mut progressed = Instant::now();
    loop {
        let ended = child.try_wait()?;
        // Ctrl-C ends ssh as well, and must be seen before that failure.
        std::thread::sleep(POLL_INTERVAL);
        interrupt::check()?;
        if let Some(status) = ended {
            return Ok(status);
        }
        if let Some((file, bar)) = &mut upload {
            // ssh reads through a duplicate of this descriptor, which shares its offset.
            let sent = file.stream_position()?;
            if sent > bar.position() {
                bar.set_position(sent);
                progressed = Instant::now();
            }
        }
        for output in outputs {
            ensure!(
                output.metadata()?.len() <= MAX_OUTPUT_BYTES,
                "the machine prints without end: check its login scripts"
            );
        }
        ensure!(
            progressed.elapsed() < limit,
            "the machine has not responded for {} s: check it and the network, and run the command again",
            limit.as_secs()
        );
    }
}

fn text_of(mut file: File) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A `ProxyCommand` passes user and host to a shell, so they may have none of its special characters.
fn check_destination(text: &str) -> anyhow::Result<()> {
    let is_plain = |c: char| c.is_alphanumeric() || "@._-:[]%/+".contains(c);
    let is_name = |part: &str| !part.is_empty() && !part.starts_with('-') && part.chars().all(is_plain);
    ensure!(
        text.split('@').all(is_name),
        "{text:?} is not USER@HOST: give the machine as you give it to ssh, and options with --ssh-option"
    );
    Ok(())
}

/// Quotes words for the remote login shell: sh, bash, zsh or fish.
fn command_line(words: &[&str]) -> String {
    let quoted = |word: &&str| {
        // fish reads a backslash as an escape even within single quotes.
        let escape = |c: char| match c {
            '\'' | '\\' => format!("'\\{c}'"),
            _ => c.to_string(),
        };
        format!("'{}'", word.chars().map(escape).collect::<String>())
    };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Removes what would control the terminal from another machine's text.
pub(super) fn printable(text: &str) -> String {
    let shown = text.trim().chars().filter(|c| !steers_terminal(*c));
    shown.take(MAX_REASON_CHARS).collect()
}

fn reason(stderr: &str) -> Option<String> {
    let error = stderr.lines().rev().find_map(|line| line.strip_prefix(ERROR_PREFIX));
    let line = error.or_else(|| stderr.lines().rfind(|line| !line.trim().is_empty()))?;
    Some(printable(line).trim_end_matches('.').to_owned())
}

/// Reads OpenSSH's messages, because ssh ends with the same status after every failure of its own.
fn login_failure(destination: &str, stderr: &str) -> String {
    let has = |text: &str| stderr.contains(text);
    let reason = reason(stderr).unwrap_or_else(|| "the connection was lost".to_owned());
    let advice = if has("Permission denied") || has("Too many authentication failures") {
        format!("check the user name, and add your key with `ssh-copy-id {destination}`")
    } else if has("HOST IDENTIFICATION HAS CHANGED") {
        "its host key has changed; if the machine was reinstalled, remove the old key with `ssh-keygen -R`"
            .to_owned()
    } else if has("Host key verification failed") {
        format!("run `ssh {destination}` once to check and accept its host key")
    } else if has("Could not resolve") {
        "check the host name".to_owned()
    } else if has("Connection refused") {
        "turn on Remote Login there (System Settings, General, Sharing), or give its SSH port with --port"
            .to_owned()
    } else {
        format!("check that the machine is on, and that `ssh {destination}` works")
    };
    format!("SSH to {destination} failed ({reason}): {advice}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_reach_the_remote_program_unchanged() {
        let words = [
            "",
            "Ada's \"mini\"",
            "$(echo x) `echo y` $HOME; echo z",
            "a\\'b\\\\",
            "two\nlines",
            "* ~ =ls !! # é",
        ];
        let line = command_line(&[&["printf", "<%s>"][..], &words[..]].concat());
        let expected = words.map(|word| format!("<{word}>")).concat();
        let run = |shell: &str| Command::new(shell).args(["-c", &line]).output().ok();
        assert!(run("sh").is_some());
        for output in ["sh", "bash", "zsh", "fish"].into_iter().filter_map(run) {
            assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
        }
    }

    #[test]
    fn destinations_are_neither_options_nor_shell_code() {
        for text in ["mini", "ada@mini.local", "ada@2001:db8::1", "ssh://ada@mini:2222"] {
            assert!(check_destination(text).is_ok(), "{text}");
        }
        for text in ["", "-oPort=1", "ada@-v", "ada@", "ada@a b", "ada@$(id)", "a;b", "a\nb"] {
            assert!(check_destination(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_failed_login_is_one_line_with_the_way_out() {
        for (stderr, advice) in [
            ("Welcome!\r\nada@mini: Permission denied (publickey).\r\n", "ssh-copy-id ada@mini"),
            ("Host key verification failed.\r\n", "accept its host key"),
            (
                "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\nHost key verification failed.\n",
                "ssh-keygen -R",
            ),
            ("ssh: connect to host mini port 22: Connection refused\n", "Remote Login"),
            ("", "the connection was lost"),
        ] {
            let message = login_failure("ada@mini", stderr);
            assert!(message.contains(advice) && !message.contains(char::is_control), "{message}");
        }
    }

    #[test]
    fn the_reason_is_the_error_line_without_control_characters() {
        let stderr = "Welcome\nerror: no \u{1b}[2J\u{202e}space.\nlogout\n";
        assert_eq!(reason(stderr).as_deref(), Some("no [2Jspace"));
    }
}
