//! Requests with named fields, as they come from a peer.

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::request::stage::Stage;
use pomona_common::{EncoderInput, Encoding, Hints, NodeId, Request, Seek, Task, TextPrompt, TextRequest};
use pomona_wire::{HEADER_BYTES, Message, decode_body, encode};

/// Bytes of a frame before its request: the header and the tag.
const PREFIX_BYTES: usize = HEADER_BYTES + 1;

/// The bytes are the request alone, so that no variation is spent on the frame's length.
pub(crate) fn read(data: &[u8]) {
    let frame = run_frame(Request::new(model()));
    let body = [&frame[4..PREFIX_BYTES], data].concat();
    let Ok(StreamRequest::Run(request)) = decode_body(&body) else {
        return;
    };
    assert!(request.hints.boundaries.is_sorted());
    let start = EngineCommand::Start { sequence: 1, request: request.clone() };
    let run = StreamRequest::Run(request);
    pass_on(&run);
    pass_on(&start);
}

/// What was read can be sent on, and is read again.
fn pass_on<M: Message>(message: &M) {
    let frame = pomona_wire::encode(message).expect("a frame");
    assert!(decode_body::<M>(&frame[4..]).is_ok());
}

/// One request for each task.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let inputs = vec![EncoderInput::single(3)];
    let prompt = TextPrompt::Chat(vec![("user".into(), "a".into())]);
    let tasks = [
        Task::Generate,
        Task::Score,
        Task::Encode(Encoding { inputs }.into()),
        Task::Forward(TextRequest::new(model(), prompt, 1).into()),
        Task::WarmUp { max_tokens: 9 },
        Task::Canary,
        Task::Copy { source: NodeId::from_bits(3) },
        Task::Stage(Stage { first_layer: 8, end_layer: 16, upstream: Some(NodeId::from_bits(3)) }),
        Task::Prewarm,
    ];
    tasks.into_iter().map(seed).collect()
}

fn seed(task: Task) -> Vec<u8> {
    let node = NodeId::from_bits(2);
    let request = Request {
        task,
        prompt: [1, 300, 70_000].into(),
        grammar: Some("g".into()),
        seek: Seek::At(node),
        hints: Hints { boundaries: vec![1, 2], kv_source: Some(node), ..Hints::default() },
        ..Request::new(model())
    };
    run_frame(request).split_off(PREFIX_BYTES)
}

fn run_frame(request: Request) -> Vec<u8> {
    encode(&StreamRequest::Run(Box::new(request))).expect("a request")
}

fn model() -> pomona_common::ModelName {
    "org/model".parse().expect("a name")
}
