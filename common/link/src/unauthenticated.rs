//! One request and one answer with a machine that has no valid certificate: it joins, or renews the one that it had.

use std::net::SocketAddr;
use std::time::Duration;

use pomona_common::{ClusterId, limits};
use pomona_wire::Message;

use crate::dial::{client_socket, connect};
use crate::error::LinkError;
use crate::farewell;
use crate::role::Role;
use crate::send_probe::any_port_toward;
use crate::session::{FrameReceiver, FrameSender, closed};

/// The whole exchange takes at most this long.
pub(crate) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The request has to arrive within this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The machine's end of the exchange.
pub(crate) struct UnauthenticatedExchange {
    endpoint: quinn::Endpoint,
    pub(crate) connection: quinn::Connection,
}

impl UnauthenticatedExchange {
    /// Dials a coordinator of a cluster.
    pub(crate) async fn dial(
        address: SocketAddr,
        config: quinn::ClientConfig,
        cluster: ClusterId,
    ) -> Result<Self, LinkError> {
        let endpoint = client_socket(any_port_toward(address))?;
        let server_name = Role::Coordinator(0).server_name(cluster);
        let connection = connect(&endpoint, config, address, &server_name).await?;
        Ok(Self { endpoint, connection })
    }

    /// Sends the request and gives the answer.
    pub(crate) async fn send_request<Q: Message, A: Message>(&self, request: &Q) -> Result<A, LinkError> {
        let (send, receive) = self.connection.open_bi().await.map_err(closed)?;
        let (mut send, mut receive) = (FrameSender::new(send), FrameReceiver::new(receive));
        send.send(request).await?;
        send.finish();
        receive.expect(EXCHANGE_TIMEOUT).await
    }

    pub(crate) async fn end(self) {
        farewell::close(&self.connection, 0, b"done");
        self.endpoint.wait_idle().await;
    }
}

/// The coordinator's end of the exchange.
pub(crate) struct IncomingExchange {
    connection: quinn::Connection,
}

impl IncomingExchange {
    pub(crate) fn new(connection: quinn::Connection) -> Self {
        // One small request is all that it may send.
        connection.set_max_concurrent_bi_streams(1u32.into());
        connection.set_receive_window((limits::JOIN_FRAME_BYTES as u32).into());
        Self { connection }
    }

    /// Reads the request, lets `decide` answer it with the session's exporter, sends the answer;
    /// the session is closed with `ended` as the reason.
    pub(crate) async fn serve<Q: Message, A: Message, F: Future<Output = A>>(
        self,
        (label, ended): (&[u8], &[u8]),
        decide: impl FnOnce(Q, [u8; 32]) -> F,
    ) -> Result<(), LinkError> {
        let exchange = async {
            let (send, receive) = tokio::time::timeout(REQUEST_TIMEOUT, self.connection.accept_bi())
                .await
                .map_err(|_| LinkError::Deadline(REQUEST_TIMEOUT))?
                .map_err(closed)?;
            let (mut send, mut receive) = (FrameSender::new(send), FrameReceiver::new(receive));
            let request: Q = receive.expect(REQUEST_TIMEOUT).await?;
            let answer = decide(request, exporter(&self.connection, label)?).await;
            send.send(&answer).await?;
            send.finish();
            // The machine closes once it has the answer.
            self.connection.closed().await;
            Ok(())
        };
        let served = tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await;
        farewell::close(&self.connection, 1, ended);
        served.map_err(|_| LinkError::Deadline(EXCHANGE_TIMEOUT))?
    }
}

/// Exports the keying material that binds a proof to one TLS session.
pub(crate) fn exporter(connection: &quinn::Connection, label: &[u8]) -> Result<[u8; 32], LinkError> {
    let mut secret = [0; 32];
    connection
        .export_keying_material(&mut secret, label, b"")
        .map_err(|_| LinkError::Closed("cannot export TLS keying material".into()))?;
    Ok(secret)
}
