//! Clients' requests, and checks of their answers.

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Class, ClassReason, Failure, Hints, ModelName, NodeId, Request, RequestId};

use crate::engine::Requester;
use crate::node;
use crate::tokens;
use crate::wire::Id;
use crate::world::World;

/// A client's request and its outcome.
#[derive(Debug)]
pub struct Client {
    /// The endpoint: a coordinator's or a node's.
    pub entry: Id,
    pub class: Class,
    pub model: ModelName,
    seed: u32,
    tokens: u32,
    pub got: u32,
    /// Cached prompt tokens at the node that finished it, or had it when it was given up.
    pub cached: u32,
    /// The last node that worked on the answer.
    pub made_by: Option<NodeId>,
    pub asked: u64,
    /// When the first token came.
    pub first: Option<u64>,
    pub last: u64,
    /// Longest gap between two tokens, in milliseconds.
    pub longest_pause: u64,
    pub end: Option<End>,
}

#[derive(Debug, Clone)]
pub struct ClientRequest {
    pub model: ModelName,
    pub class: Class,
    pub prompt: Vec<u32>,
    pub tokens: u32,
    /// Whether the endpoint knows its program, as an editor's.
    pub is_marked: bool,
    pub is_job_line: bool,
    /// See [`Hints::boundaries`].
    pub boundaries: Vec<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Finished,
    Failed {
        moves: u32,
    },
    /// Its endpoint was killed.
    WithEntry,
    /// The client went away.
    GivenUp,
    /// No permitted node has the memory for it.
    TooLarge,
}

impl ClientRequest {
    /// An unmarked completion.
    pub fn new(model: ModelName, class: Class, prompt: Vec<u32>, tokens: u32) -> Self {
        Self { model, class, prompt, tokens, is_marked: false, is_job_line: false, boundaries: Vec::new() }
    }

    /// The request as an endpoint makes it, with the answer's number as its id.
    pub fn numbered(self, number: u64) -> Request {
        Request {
            id: RequestId::from_bits(number.into()),
            class: self.class,
            class_reason: if self.is_marked { ClassReason::Client } else { ClassReason::Default },
            prompt: self.prompt.into(),
            max_tokens: self.tokens,
            hints: Hints { boundaries: self.boundaries, is_job_line: self.is_job_line, ..Hints::default() },
            ..Request::new(self.model)
        }
    }
}

impl World {
    /// Checks an event for a client; `ended` is the number of moves with the last event.
    pub fn deliver_to_client(&mut self, number: u64, event: GenerationEvent, ended: Option<u32>) {
        let now = self.now;
        let Some(client) = self.clients.get_mut(&number) else {
            return;
        };
        if client.end.is_some() {
            self.broken.push(format!("{now}: answer {number} goes on after its end"));
            return;
        }
        if matches!(event, GenerationEvent::Progress | GenerationEvent::Parked { .. }) {
            return;
        }
        if client.first.is_some() {
            client.longest_pause = client.longest_pause.max(now - client.last);
        }
        client.last = now;
        if let GenerationEvent::Chunk(chunk) = &event {
            client.first.get_or_insert(now);
            let expected = (client.got..).map(|i| tokens::token(client.seed, i));
            if chunk.position != client.got || !expected.zip(&chunk.tokens).all(|(a, b)| a == *b) {
                let (got, position) = (client.got, chunk.position);
                self.broken.push(format!("{now}: answer {number} had {got} tokens, then came {position}"));
                return;
            }
            client.got += chunk.tokens.len() as u32;
        }
        let Some(moves) = ended else {
            return;
        };
        let end = match &event {
            GenerationEvent::Finished { accounting, .. } => {
                client.cached = accounting.cached_tokens;
                client.made_by = accounting.node;
                End::Finished
            }
            GenerationEvent::Failed(Failure::ContextExceeded { .. }) => End::TooLarge,
            _ => End::Failed { moves },
        };
        client.end = Some(end);
        self.ended.push(number);
        let (got, wanted, class) = (client.got, client.tokens, client.class);
        if end == End::Finished && got != wanted {
            self.broken.push(format!("{now}: answer {number} finished with {got} of {wanted} tokens"));
        }
        self.log_event(format_args!("answer {number}: {end:?} after {moves} moves"));
        if let GenerationEvent::Failed(failure) = event {
            self.log_event(format_args!("answer {number}, {class}: {failure}"));
        }
    }

    /// Disconnects the client of this answer.
    pub fn give_up(&mut self, number: u64) {
        let entry = self.clients.get(&number).map(|client| client.entry);
        if let Some(Id::Node(node)) = entry {
            // Deliver the tokens made so far.
            let effects = self.nodes[node].catch_up(self.now);
            self.apply_node_effects(node, effects);
        }
        let Some(client) = self.clients.get_mut(&number).filter(|client| client.end.is_none()) else {
            return;
        };
        let requester = match client.entry {
            Id::Node(_) => Requester::Here,
            Id::Coordinator(coordinator) => Requester::Coordinator(coordinator),
        };
        let mut engines = self.nodes.iter().map(|node| &node.engine);
        client.cached = engines.find_map(|engine| engine.cached_of((requester, number))).unwrap_or(0);
        client.end = Some(End::GivenUp);
        let (entry, now) = (client.entry, self.now);
        self.ended.push(number);
        match entry {
            Id::Coordinator(coordinator) => {
                let effects = self.coordinator(coordinator).give_up(number, now);
                self.apply_coordinator_effects(coordinator, effects);
            }
            Id::Node(node) => {
                let effects = self.nodes[node].give_up(number, now);
                self.apply_node_effects(node, effects);
            }
        }
    }

    /// Sends a request; `None` if the endpoint is down. `owner` is the person's own node, for routers that use it.
    pub fn ask(&mut self, entry: Id, request: ClientRequest, owner: Option<NodeId>) -> Option<u64> {
        if !self.runs(entry) {
            return None;
        }
        self.count += 1;
        let (number, now) = (self.count, self.now);
        let client = Client {
            model: request.model.clone(),
            entry,
            class: request.class,
            seed: tokens::seed(&request.prompt),
            tokens: request.tokens,
            got: 0,
            cached: 0,
            made_by: None,
            asked: now,
            first: None,
            last: now,
            longest_pause: 0,
            end: None,
        };
        self.clients.insert(number, client);
        let request = request.numbered(number);
        match entry {
            Id::Coordinator(coordinator) => {
                if let (Some(router), Some(owner)) = (&mut self.coordinator(coordinator).router, owner) {
                    router.enters(number, owner);
                }
                let now_s = self.now_s_at(coordinator);
                let effects = self.coordinator(coordinator).on_client(number, request, now, now_s);
                self.apply_coordinator_effects(coordinator, effects);
            }
            Id::Node(node) => {
                let effects: Vec<node::Effect> = self.nodes[node].ask(number, request, now);
                self.apply_node_effects(node, effects);
            }
        }
        Some(number)
    }
}
