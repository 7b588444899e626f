//! Closes connections so that the peer hears of it. Up to 0.11.19 quinn-proto holds the frame that ends a connection
//! back while its congestion window is full and data waits to be sent. It is then never sent, because nothing empties
//! the window after the close ([quinn 2785](https://github.com/quinn-rs/quinn/issues/2785)). A line that is cut in one
//! direction gets there by itself: the end without acknowledgements fills the window and gives up, and the peer, which
//! gets everything but that frame, waits for as long again.
//!
//! So the window is opened before a connection is closed. Connections that are dropped, or end with their endpoint, do
//! without. The release after 0.11.19 does not need it (2787); this file goes then.

use std::sync::atomic::Ordering;

use quinn::VarInt;

use crate::window;

/// Closes a connection and says so to the peer, however full the window is.
pub(crate) fn close(connection: &quinn::Connection, code: u32, reason: &[u8]) {
    window::handle(connection).is_opened.store(true, Ordering::Relaxed);
    connection.close(VarInt::from_u32(code), reason);
}
