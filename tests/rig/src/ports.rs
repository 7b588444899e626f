//! Loopback ports that no other test or benchmark gets, in this process or in another one.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use anyhow::Context;
use parking_lot::Mutex;

/// All blocks lie below the ephemeral range.
const FIRST_PORT: u16 = 20_000;
const BLOCK_COUNT: u32 = 120;
const BLOCK_SIZE: u16 = 100;

/// Ports that belong to the process that has bound the first of them.
struct Block {
    _reservation: UdpSocket,
    unused: Range<u16>,
}

impl Block {
    fn reserve() -> Option<Self> {
        // A new process begins at another block, where no server of an ended test lingers.
        let blocks = (0..BLOCK_COUNT).map(|nth| (std::process::id() + nth) % BLOCK_COUNT);
        blocks.map(|nth| FIRST_PORT + nth as u16 * BLOCK_SIZE).find_map(|first| {
            Some(Self {
                _reservation: UdpSocket::bind(("127.0.0.1", first)).ok()?,
                unused: first + 1..first + BLOCK_SIZE,
            })
        })
    }
}

/// Returns a port that is free for TCP and UDP, and stays so until its server binds it, also across restarts.
pub fn free_port() -> u16 {
    reserve_port().expect("a free port")
}

fn reserve_port() -> anyhow::Result<u16> {
    static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let is_free = |port: &u16| {
        let at = ("127.0.0.1", *port);
        TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok()
    };

    let mut blocks = BLOCKS.lock();
    loop {
        if let Some(port) = blocks.last_mut().and_then(|block| block.unused.find(is_free)) {
            return Ok(port);
        }
        blocks.push(Block::reserve().with_context(|| {
            let end = u32::from(FIRST_PORT) + BLOCK_COUNT * u32::from(BLOCK_SIZE);
            format!(
                "the loopback ports from {FIRST_PORT} to {end} are taken: end the programs that hold them"
            )
        })?);
    }
}

/// The loopback ports of one machine that runs Pomona.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    /// HTTP port of the node.
    pub node: u16,
    /// HTTP port of the coordinator.
    pub coordinator: u16,
    pub quic: u16,
}

impl Ports {
    pub fn free() -> Self {
        Self::reserve().expect("free ports")
    }

    /// As [`Ports::free`], for a command that people run.
    ///
    /// # Errors
    /// Other programs hold the whole range.
    pub fn reserve() -> anyhow::Result<Self> {
        Ok(Self { node: reserve_port()?, coordinator: reserve_port()?, quic: reserve_port()? })
    }

    /// Makes a `pomona` command use this state folder and these endpoints, and hides installed services from it.
    pub fn configure_client(self, command: &mut Command, state: &Path) {
        command
            .env("POMONA_STATE", state)
            .env("POMONA_TEST_ROOT", state.join("root"))
            .env("POMONA_NODE_HTTP", format!("127.0.0.1:{}", self.node))
            .env("POMONA_COORDINATOR_HTTP", format!("127.0.0.1:{}", self.coordinator));
    }

    /// The same for any command: a coordinator takes QUIC on loopback, and nothing uses mDNS.
    pub fn configure(self, command: &mut Command, state: &Path) {
        self.configure_client(command, state);
        command.env("POMONA_QUIC", self.quic_address()).env("POMONA_MDNS", "false");
    }

    pub fn node_url(self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.node)
    }

    pub fn coordinator_url(self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.coordinator)
    }

    /// Where nodes dial the coordinator.
    pub fn quic_address(self) -> String {
        format!("127.0.0.1:{}", self.quic)
    }
}
