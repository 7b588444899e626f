//! Orders nodes for a conversation by rendezvous hashing, so that all coordinators agree without a directory.
//!
//! Standby copies stay on disks across updates, so the hash must never change.

use pomona_common::request::text_request::TextPrompt;
use pomona_common::{NodeId, Request, limits};

/// Characters that identify a conversation that is forwarded as text.
const TEXT_CHARS: usize = 4 * limits::KV_TRANSFER_TOKENS;

/// The identity of a conversation: its model, its cache's scope, and the beginning of its prompt.
///
/// Every prompt whose KV is worth moving has [`limits::KV_TRANSFER_TOKENS`] tokens, so these are the same in all its
/// turns. Conversations with a longer common system prompt share an order, and that prompt's blocks on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rendezvous(u64);

impl Rendezvous {
    pub fn of(request: &Request) -> Self {
        let model = request.model.as_str().bytes().map(u64::from);
        let hash = model.fold(mix(0, request.cache_scope().number()), mix);
        let hash = match request.task.text() {
            Some(text) => beginning(&text.prompt).into_iter().fold(hash, mix),
            None => {
                let tokens = request.prompt.iter().take(limits::KV_TRANSFER_TOKENS);
                tokens.copied().map(u64::from).fold(hash, mix)
            }
        };
        Self(hash)
    }

    /// A node's sort key: the lowest comes first.
    pub fn key(self, node: NodeId) -> u64 {
        let bits = node.bits();
        mix(mix(self.0, (bits >> 64) as u64), bits as u64)
    }
}

/// The text up to the end of the first question, which later turns repeat.
fn beginning(prompt: &TextPrompt) -> Vec<u64> {
    let texts: Vec<&String> = match prompt {
        TextPrompt::Text(text) => vec![text],
        TextPrompt::Chat(messages) => {
            let first_turn = messages.iter().take_while(|(role, _)| role != "assistant");
            first_turn.map(|(_, text)| text).collect()
        }
    };
    let chars = texts.into_iter().flat_map(|text| text.chars());
    chars.take(TEXT_CHARS).map(u64::from).collect()
}

/// One step of `SplitMix64`.
fn mix(hash: u64, value: u64) -> u64 {
    let mut z = (hash ^ value).wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use pomona_common::{Task, TextRequest};

    use super::*;

    fn turn(cache_salt: u64, tokens: u32) -> Request {
        Request { cache_salt, prompt: (0..tokens).collect(), ..Request::new("org/a".parse().unwrap()) }
    }

    #[test]
    fn key_is_the_same_in_every_release() {
        let key = Rendezvous::of(&turn(7, 2000)).key(NodeId::from_bits(1 << 64 | 2));
        assert_eq!(key, 0xf521_a98c_562b_b898);
    }

    #[test]
    fn all_long_turns_of_a_conversation_have_one_order() {
        let mut later = turn(7, 100_000);
        later.hints.boundaries = vec![13_000, 99_000];
        later.resume = vec![1, 2];
        later.task = Task::Copy { source: NodeId::from_bits(1) };
        assert_eq!(Rendezvous::of(&turn(7, 1024)), Rendezvous::of(&later));
        assert_ne!(Rendezvous::of(&turn(8, 1024)), Rendezvous::of(&later));
    }

    #[test]
    fn forwarded_chats_keep_their_order_from_the_first_turn_on() {
        let chat = |texts: &[&str]| {
            let roles = ["user", "assistant"].into_iter().cycle();
            let messages = roles.zip(texts).map(|(role, text)| (role.to_owned(), (*text).to_owned()));
            let mut request = turn(0, 1);
            let text = TextRequest::new(request.model.clone(), TextPrompt::Chat(messages.collect()), 9);
            request.task = Task::Forward(text.into());
            Rendezvous::of(&request)
        };
        assert_eq!(chat(&["hi"]), chat(&["hi", "hello", "more"]));
        assert_ne!(chat(&["hi"]), chat(&["ho"]));
    }

    #[test]
    fn conversations_spread_evenly() {
        let mut firsts = [0; 4];
        for salt in 0..2000 {
            let rendezvous = Rendezvous::of(&turn(salt, 8));
            let first = (0..4).min_by_key(|bits| rendezvous.key(NodeId::from_bits(*bits)));
            firsts[first.unwrap() as usize] += 1;
        }
        assert!(firsts.iter().all(|count| (425..575).contains(count)), "{firsts:?}");
    }
}
