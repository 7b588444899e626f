//! Permits and the relay over real sessions. The tests play the nodes.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::weights::WeightsRequest;
use pomona_common::{MachineRole, ModelDigests, ModelRecord, Request};
use pomona_decide::NodeRecord;
use pomona_link::{Purpose, Role};
use tokio::task::JoinSet;

use super::*;
use crate::nodes::connected::InFlight;
use crate::test_port::Port;
use crate::transfers::weights::WeightsRelay;

const SOURCE: NodeId = NodeId::from_bits(1);
const TARGET: NodeId = NodeId::from_bits(2);
const TIMEOUT: Duration = Duration::from_secs(30);

fn state_with_target(role: MachineRole, request: &Request) -> ClusterState {
    let mut state = ClusterState::default();
    for (node, role) in [(SOURCE, MachineRole::Rack), (TARGET, role)] {
        state.nodes.insert(node, NodeRecord { role, ..NodeRecord::default() });
    }
    let record = ModelRecord {
        name: request.model.clone(),
        digests: ModelDigests::default(),
        weight_bytes: 1,
        dequantized_bytes: 1,
        kv_bytes_per_token: 1,
        context: 1,
        created_s: 0,
    };
    state.catalogue.insert(record.name.clone(), record);
    state
}

#[tokio::test]
async fn a_rented_node_gets_one_kv_permit_for_a_request_while_it_runs() {
    let (port, sessions) = (Port::open(), Sessions::default());
    let (source, at_source) = port.control(SOURCE).await;
    let (_target, at_target) = port.control(TARGET).await;
    at_source.snapshot_mut().weights_port = Some(7713);
    let _source_guard = sessions.register(SOURCE, at_source).unwrap();
    let _target_guard = sessions.register(TARGET, at_target.clone()).unwrap();
    let (announce, mut announced) = tokio::sync::mpsc::channel(8);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while let Ok((mut send, mut receive)) = source.accept().await {
            let order: StreamRequest = receive.expect(TIMEOUT).await.unwrap();
            announce.send(order).await.unwrap();
            send.send_bytes(&[0]).await.unwrap();
            send.finish();
        }
    });
    let mut dispatched = Request::new("m".parse().unwrap());
    dispatched.cache_salt = 7;
    dispatched.hints.kv_source = Some(SOURCE);
    let request = KvRequest::of(&dispatched).unwrap();
    let state = state_with_target(MachineRole::Rented, &dispatched);
    let ask = |salt| verdict(&state, &sessions, TARGET, KvRequest { salt, ..request.clone() });
    let refused = KvVerdict::Refused(KvRefusal::NotVouched(TARGET).to_string());

    assert!(refusal(&state, &sessions, &request, None, TARGET).is_none());
    assert!(refusal(&state, &sessions, &request, Some(TARGET), TARGET).is_some());
    drop(InFlight::new(at_target.clone(), &dispatched).vouching_for(&dispatched));
    assert_eq!(ask(7).await, refused, "after the request");
    let _running = InFlight::new(at_target, &dispatched).vouching_for(&dispatched);
    assert_eq!(ask(8).await, refused, "another salt");
    let granted = ask(7).await;
    let KvVerdict::Granted { ticket, address } = granted else {
        panic!("{granted:?}");
    };
    assert_eq!(address, Some(([127, 0, 0, 1], 7713).into()));
    assert_eq!((ticket.source, ticket.target), (SOURCE, TARGET));
    let permit = Box::new(KvPermit { ticket, request: request.clone() });
    assert_eq!(announced.try_recv(), Ok(StreamRequest::ExpectKv(permit)));
    assert_eq!(ask(7).await, refused, "a second time");
    assert!(announced.try_recv().is_err());

    let state = state_with_target(MachineRole::Laptop, &dispatched);
    let at_own_endpoint = verdict(&state, &sessions, TARGET, request).await;
    assert_matches!(at_own_endpoint, KvVerdict::Granted { .. });
}

#[tokio::test]
async fn the_relay_passes_kv_both_ways_for_the_tickets_target_only() {
    let (port, sessions) = (Port::open(), Arc::new(Sessions::default()));
    let (_peers, replica) = port.start_replica().await;
    let relay = Arc::new(WeightsRelay::new(sessions.clone(), replica.clone()));
    let (_control, at_source) = port.control(SOURCE).await;
    let _guard = sessions.register(SOURCE, at_source.clone()).unwrap();
    let (target, accepted) = port.connect(Role::Node(TARGET), Purpose::RelayedWeights).await;
    let (mut tasks, serving) = (JoinSet::new(), relay.clone());
    tasks.spawn(async move { serving.serve(accepted).await });
    let ticket = KvTicket { nonce: 5, source: SOURCE, target: TARGET };
    let transfers = async {
        let foreign = WeightsRequest::Kv(KvTicket { target: NodeId::from_bits(3), ..ticket });
        let (mut first_send, mut first_receive) = target.open().await.unwrap();
        first_send.send(&foreign).await.unwrap();
        let (mut send, mut receive) = target.open().await.unwrap();
        send.send(&WeightsRequest::Kv(ticket)).await.unwrap();
        send.send_bytes(b"tokens").await.unwrap();

        at_source.give.notified().await;
        let (source, accepted) = port.connect(Role::Node(SOURCE), Purpose::Give).await;
        tasks.spawn(async move { relay.take(accepted).await });
        let (mut reply, mut asked) = source.accept().await.unwrap();
        assert_eq!(asked.next::<WeightsRequest>().await.unwrap(), Some(WeightsRequest::Kv(ticket)));
        let mut tokens = [0; 6];
        asked.fill(&mut tokens).await.unwrap();
        assert_eq!(&tokens, b"tokens");
        // More than a chunk of weights may have.
        let kv = vec![7; 5 << 20];
        let serve = async {
            reply.send_bytes(&kv).await.unwrap();
            reply.finish();
        };
        let ((), received) = tokio::join!(serve, receive.rest(kv.len()));
        assert!(received.unwrap() == kv);
        assert!(first_receive.rest(1).await.is_err());
    };
    tokio::time::timeout(TIMEOUT, transfers).await.unwrap();
    replica.stop().await;
}
