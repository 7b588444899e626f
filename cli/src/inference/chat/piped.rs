//! Reads standard input that is no terminal, within limits of size and time.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, IsTerminal, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use pomona_common::limits::PROMPT_TEXT_BYTES;
use pomona_common::plain_text::{self, UTF_8};

use crate::terminal::tables;

/// Wait for a socket's first byte, and for a pipe's end before the user is told of the wait.
const SILENCE: Duration = Duration::from_secs(5);
/// Wait for the end: a build's log takes minutes, and `tail -f` never ends.
const END_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// One byte more than a prompt may have reveals a longer input.
const READ_LIMIT: u64 = PROMPT_TEXT_BYTES as u64 + 1;
const UNREADABLE: &str = "cannot read standard input";

/// Puts all of standard input before a message.
pub(super) fn before(message: String) -> anyhow::Result<String> {
    if io::stdin().is_terminal() {
        return Ok(message);
    }
    let reader = Reader::start(io::stdin());
    if is_socket(io::stdin()) && reader.is_silent(SILENCE) {
        tables::inform(&format!(
            "warning: standard input stayed silent for {} s, so only the message is sent. --stdin waits for \
             a slow command, and `< /dev/null` skips this wait",
            SILENCE.as_secs()
        ));
        return Ok(message);
    }
    Ok(joined(&reader.finish(SILENCE, END_TIMEOUT)?, message))
}

/// A shell's `|` makes a pipe. Node and other programs give their children a socket, and often never write to it.
fn is_socket(input: impl AsFd) -> bool {
    let metadata = input.as_fd().try_clone_to_owned().and_then(|input| File::from(input).metadata());
    metadata.is_ok_and(|metadata| metadata.file_type().is_socket())
}

/// Puts all of an input before a message, which may be empty. The user has asked for the wait, so it has no limit.
pub(super) fn whole(input: impl Read, message: String) -> anyhow::Result<String> {
    let bytes = read_to_limit(input, &sync_channel(1).0).context(UNREADABLE)?;
    let prompt = joined(&text(&bytes)?, message);
    ensure!(!prompt.is_empty(), "standard input is empty, and there is no message");
    Ok(prompt)
}

fn joined(input: &str, message: String) -> String {
    match input.trim_end() {
        "" => message,
        input if message.is_empty() => input.to_owned(),
        input => format!("{input}\n\n{message}"),
    }
}

/// Reads the next line without its ending; `None` at the end of the input.
pub(super) fn line(input: impl BufRead) -> anyhow::Result<Option<String>> {
    let mut bytes = Vec::new();
    input.take(READ_LIMIT).read_until(b'\n', &mut bytes).context(UNREADABLE)?;
    Ok(text(&bytes)?.lines().next().map(str::to_owned))
}

/// A thread that reads an input to its end. It is not joined: a read from a silent pipe never returns.
struct Reader {
    /// Tells that the input is not silent.
    begun: Receiver<()>,
    ended: Receiver<io::Result<Vec<u8>>>,
}

impl Reader {
    fn start(input: impl Read + Send + 'static) -> Self {
        let ((begin, begun), (end, ended)) = (sync_channel(1), sync_channel(1));
        std::thread::spawn(move || {
            let outcome = read_to_limit(input, &begin);
            let _ = begin.try_send(());
            drop(end.send(outcome));
        });
        Self { begun, ended }
    }

    fn is_silent(&self, wait: Duration) -> bool {
        self.begun.recv_timeout(wait).is_err()
    }

    /// Waits for the whole input. A question about a log must not be answered without it.
    fn finish(self, quiet_wait: Duration, end_timeout: Duration) -> anyhow::Result<String> {
        let minutes = end_timeout.as_secs() / 60;
        let outcome = self.ended.recv_timeout(quiet_wait).or_else(|_| {
            tables::inform(&format!(
                "waiting: standard input has not ended yet, and gets {minutes} minutes; `< /dev/null` sends the message alone"
            ));
            self.ended.recv_timeout(end_timeout)
        });
        let bytes = outcome.ok().with_context(|| {
            format!(
                "standard input did not end within {minutes} minutes, so nothing was sent: --stdin waits without a \
                 limit, and `< /dev/null` sends the message alone"
            )
        })?;
        text(&bytes.context(UNREADABLE)?)
    }
}

fn read_to_limit(input: impl Read, begin: &SyncSender<()>) -> io::Result<Vec<u8>> {
    let mut input = input.take(READ_LIMIT);
    let (mut bytes, mut buffer) = (Vec::new(), [0; 8192]);
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return Ok(bytes),
            Ok(count) => {
                bytes.extend_from_slice(&buffer[..count]);
                let _ = begin.try_send(());
            }
            // The pipe may be inherited from a program that made it non-blocking.
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(error) => return Err(error),
        }
    }
}

fn text(bytes: &[u8]) -> anyhow::Result<String> {
    // Before decoding, because the limit may have cut a character.
    ensure!(
        bytes.len() <= PROMPT_TEXT_BYTES,
        "standard input has more than the {} MiB that a prompt may have: send a part of it",
        PROMPT_TEXT_BYTES >> 20
    );
    let text = plain_text::decode(bytes, UTF_8).map_err(|error| {
        anyhow!("standard input's {error}: convert it to UTF-8, or attach a picture with --image")
    })?;
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    const LONG: Duration = Duration::from_mins(1);
    const SHORT: Duration = Duration::from_millis(50);

    fn refusal(input: impl Read + Send + 'static) -> String {
        Reader::start(input).finish(LONG, LONG).unwrap_err().to_string()
    }

    #[test]
    fn input_precedes_the_message_unless_it_is_blank() {
        let sent = |input: &'static str| {
            joined(&Reader::start(input.as_bytes()).finish(LONG, LONG).unwrap(), "Why?".into())
        };
        assert_eq!(sent("  a\n\tb ü\n"), "  a\n\tb ü\n\nWhy?");
        assert_eq!([sent(""), sent(" \n")], ["Why?"; 2]);
    }

    #[test]
    fn a_whole_input_is_one_prompt_with_or_without_a_message() {
        let sent = |input: &str, message: &str| whole(input.as_bytes(), message.into()).ok();
        assert_eq!(sent("a\n/bye\nb\n", "").unwrap(), "a\n/bye\nb");
        assert_eq!(sent("a\n", "Why?").unwrap(), "a\n\nWhy?");
        assert_eq!(sent(" \n", ""), None);
        assert!(whole(io::repeat(b'y'), String::new()).unwrap_err().to_string().contains("8 MiB"));
    }

    #[test]
    fn a_socket_may_be_silent() {
        for is_nonblocking in [false, true] {
            let (input, _open) = UnixStream::pair().unwrap();
            input.set_nonblocking(is_nonblocking).unwrap();
            assert!(is_socket(&input) && Reader::start(input).is_silent(SHORT));
        }
        assert!(!Reader::start(&b"log"[..]).is_silent(LONG));
    }

    #[test]
    fn a_silent_pipe_is_awaited_and_then_an_error() {
        let (input, _open) = io::pipe().unwrap();
        assert!(!is_socket(&input));
        let error = Reader::start(input).finish(SHORT, SHORT).unwrap_err().to_string();
        assert!(error.contains("nothing was sent") && error.contains("< /dev/null"), "{error}");
    }

    #[test]
    fn a_byte_order_mark_decides_the_encoding() {
        assert_eq!(whole(&b"\xff\xfe\xe9\0"[..], String::new()).unwrap(), "é");
    }

    #[test]
    fn a_pipe_that_has_begun_and_never_ends_is_an_error() {
        let ((begin, begun), (_end, ended)) = (sync_channel(1), sync_channel(1));
        begin.send(()).unwrap();
        let error = Reader { begun, ended }.finish(SHORT, SHORT).unwrap_err().to_string();
        assert!(error.contains("did not end"), "{error}");
    }

    #[test]
    fn endless_and_binary_inputs_are_refused() {
        assert!(refusal(io::repeat(b'y')).contains("8 MiB"));
        assert!(refusal(io::Cursor::new("é".repeat(PROMPT_TEXT_BYTES))).contains("8 MiB"));
        assert!(refusal(io::repeat(0).take(100)).contains("not UTF-8 text"));
        assert!(refusal(&b"caf\xe9"[..]).contains("not UTF-8 text"));
        let endless = line(io::BufReader::new(io::repeat(b'y')));
        assert!(endless.unwrap_err().to_string().contains("8 MiB"));
    }

    #[test]
    fn lines_lose_only_their_endings() {
        let mut input = &b" a \r\n\nb"[..];
        let lines: Vec<_> = std::iter::from_fn(|| line(&mut input).unwrap()).collect();
        assert_eq!(lines, [" a ", "", "b"]);
    }
}
