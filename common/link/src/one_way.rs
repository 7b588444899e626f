//! A line that is cut in one direction.

use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::{ClusterId, NodeId};
use tokio::net::UdpSocket;

use crate::authority::Authority;
use crate::endpoint::{Accepted, Endpoint};
use crate::error::LinkError;
use crate::matrix::loopback;
use crate::purpose::Purpose;
use crate::role::Role;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// Passes datagrams of one client on, and those that come back, but for the direction that is cut.
async fn relay(near: UdpSocket, server: SocketAddr, cut: &Mutex<Option<Direction>>) -> std::io::Result<()> {
    let passes = |direction| *cut.lock() != Some(direction);
    let far = UdpSocket::bind(loopback()).await?;
    let (mut up, mut down) = ([0; 2048], [0; 2048]);
    let mut client = None;
    loop {
        tokio::select! {
            received = near.recv_from(&mut up) => {
                let (len, from) = received?;
                client = Some(from);
                if passes(Direction::Up) {
                    far.send_to(&up[..len], server).await?;
                }
            }
            received = far.recv_from(&mut down) => {
                let (len, _) = received?;
                if let Some(client) = client.filter(|_| passes(Direction::Down)) {
                    near.send_to(&down[..len], client).await?;
                }
            }
        }
    }
}

/// More than a fresh connection's congestion window holds.
const WINDOWFUL: usize = 200_000;

/// The silence of a LAN and one check more. QUIC's own timeout is 13 s.
const DETECTION_LIMIT: Duration = Duration::from_millis(3200);
/// Shorter than the time between a session's checks, so a busy machine delays more ticks than checks.
const TICK: Duration = Duration::from_millis(100);

/// Returns the time that a future takes, without the time by which this thread's timers were late.
async fn time_without_stalls(future: impl Future<Output = ()>) -> Duration {
    let mut future = std::pin::pin!(future);
    let mut elapsed = Duration::ZERO;
    while tokio::time::timeout(TICK, &mut future).await.is_err() {
        elapsed += TICK;
    }
    elapsed
}

/// Cuts a new session's line, and returns the time until both ends have noticed.
async fn detection_time(direction: Direction, busy: bool) -> Result<Duration, Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1))?;
    let server = Endpoint::server(loopback(), authority.issue(Role::Coordinator(1))?)?;
    let client = Endpoint::client(loopback(), authority.issue(Role::Node(NodeId::from_bits(7)))?)?;
    let cut = Mutex::new(None);
    let near = UdpSocket::bind(loopback()).await?;
    let address = near.local_addr()?;

    let accepted = async {
        let incoming = server.accept().await.ok_or_else(|| LinkError::Closed("closed".into()))?;
        match incoming.finish().await? {
            Accepted::Session(session) => Ok(session),
            _ => Err(LinkError::Closed("no session".into())),
        }
    };
    let talk = async {
        let (here, there) = tokio::try_join!(client.dial(address, Purpose::Control), accepted)?;
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(here.is_open() && there.is_open(), "a quiet line is no cut one");

        *cut.lock() = Some(direction);
        let (mut send, _receive) = here.open().await?;
        if busy {
            send.send_bytes(&[0; WINDOWFUL]).await?;
        }
        let both_ended = async {
            tokio::join!(here.ended(), there.ended());
        };
        Ok::<_, LinkError>(time_without_stalls(both_ended).await)
    };

    tokio::select! {
        ended = relay(near, server.local_address()?, &cut) => Err(format!("the relay ended: {ended:?}").into()),
        took = talk => Ok(took?),
    }
}

/// On one thread, so that both ends and the test stall together.
#[tokio::test]
async fn both_ends_detect_a_one_way_partition() -> Result<(), Box<dyn std::error::Error>> {
    // Also when more waits to be sent than the line has room for.
    for (direction, busy) in [(Direction::Up, false), (Direction::Down, false), (Direction::Down, true)] {
        let took = detection_time(direction, busy).await?;
        assert!(took < DETECTION_LIMIT, "{direction:?}, busy {busy}: {took:?}");
    }
    Ok(())
}
