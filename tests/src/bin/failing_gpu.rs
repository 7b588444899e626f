//! Stands between a node and its engine, and ends as an engine does whose GPU has run out of memory.
//!
//! `POMONA_TEST_GPU_ENGINE` is the engine's command, with a line for each word. While the file that
//! `POMONA_TEST_GPU_FAULT` names has a number, a request with so many tokens or more meets Metal's error. After
//! the word `kill`, the engine gets `SIGKILL` instead, as from a system that lacks memory. After the word
//! `crash`, it ends without naming a cause.

use std::io::{self, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};

use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault};
use pomona_common::machine::launch_limits::Launch;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;

const NO_MEMORY: &str = "[METAL] Command buffer execution failed: Insufficient Memory";
const QUERIES: u32 = 128;

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let (words, fault) = (std::env::var("POMONA_TEST_GPU_ENGINE")?, std::env::var("POMONA_TEST_GPU_FAULT")?);
    let mut engine = Command::new(words.lines().next().ok_or("no engine")?);
    engine.args(words.lines().skip(1));
    if std::env::args().len() > 1 {
        return Err(engine.args(std::env::args().skip(1)).exec().into());
    }

    let mut engine = engine.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut commands = engine.stdin.take().ok_or("no pipe")?;
    let mut events = BufReader::new(engine.stdout.take().ok_or("no pipe")?);
    let forwarder = std::thread::spawn(move || {
        while let Ok(Some(event)) = pomona_wire::read_from::<EngineEvent>(&mut events) {
            let _ = pomona_wire::write_to(&mut io::stdout().lock(), &event);
        }
    });

    let mut failed = None;
    while let Some(command) = pomona_wire::read_from::<EngineCommand>(&mut io::stdin())? {
        if let EngineCommand::Start { sequence, request } = &command
            && let Ok(text) = std::fs::read_to_string(&fault)
            && let Ok(keys) = text.trim_start_matches("kill ").trim_start_matches("crash ").parse()
            && request.length() >= keys
        {
            failed = Some(Launch { sequence: *sequence, queries: QUERIES, keys });
            engine.kill()?;
            if text.starts_with("kill") {
                Command::new("sh").args(["-c", "kill -KILL $PPID"]).status()?;
            }
            if text.starts_with("crash") {
                let granted = EngineEvent::Sequence { sequence: *sequence, event: GenerationEvent::Granted };
                pomona_wire::write_to(&mut io::stdout().lock(), &granted)?;
                return Ok(ExitCode::FAILURE);
            }
            break;
        }
        pomona_wire::write_to(&mut commands, &command)?;
    }

    drop(commands);
    engine.wait()?;
    let _ = forwarder.join();
    let Some(launch) = failed else {
        return Ok(ExitCode::SUCCESS);
    };

    let granted = EngineEvent::Sequence { sequence: launch.sequence, event: GenerationEvent::Granted };
    let failure =
        DeviceFailure { fault: DeviceFault::Other, message: NO_MEMORY.into(), launch: Some(launch) };
    for event in [granted, EngineEvent::DeviceFailed(failure)] {
        pomona_wire::write_to(&mut io::stdout(), &event)?;
    }
    Ok(ExitCode::FAILURE)
}
