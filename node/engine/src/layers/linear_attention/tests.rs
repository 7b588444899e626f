use mlx_rs::ops::zeros_dtype;
use mlx_rs::{Array, Dtype};
use pomona_sched::{KvOp, KvSlot};
use pomona_store::ModelFolder;

use super::Lightning;
use super::channel_delta::DeltaRule;
use super::scan::Scan;
use crate::fixtures::tiny_path;
use crate::pass::Feed;
use crate::runtime::backend::Backend;

const ROWS: usize = 2;
const HEADS: usize = 4;
const KEY_DIM: usize = 8;
const VALUE_DIM: usize = 6;

/// A number by the row and token, the head, and the channel.
type Numbers = fn(usize, usize, usize) -> f32;

/// The inputs of `len` tokens of each row.
struct Case {
    len: usize,
    key: Numbers,
    log_decay: Numbers,
    /// The learning rate of the delta rule; `None` for a scan, in which pairs of heads share queries and keys.
    beta: Option<f32>,
}

fn wave(token: usize, head: usize, channel: usize) -> f32 {
    ((token * token * 7 + head * 31 + channel * (token + 3)) as f32).sin() / (KEY_DIM as f32).sqrt()
}

fn query(token: usize, head: usize, channel: usize) -> f32 {
    wave(token + 500, head, channel)
}

fn value(token: usize, head: usize, channel: usize) -> f32 {
    3.0 * wave(token + 900, head, channel)
}

impl Case {
    fn array(&self, heads: usize, width: usize, number: impl Fn(usize, usize, usize) -> f32) -> Array {
        let all = 0..ROWS * self.len * heads * width;
        let numbers = all.map(|at| number(at / width / heads, at / width % heads, at % width));
        Array::from_iter(numbers, &[ROWS, self.len, heads, width].map(|dim| dim as i32))
    }

    /// Outputs and last state from `state`, by the engine's code.
    fn run(&self, min_log_decay: f32, state: &Array, backend: &Backend) -> (Array, Array) {
        let values = self.array(HEADS, VALUE_DIM, value);
        let result = match self.beta {
            Some(beta) => DeltaRule {
                queries: self.array(HEADS, KEY_DIM, query),
                keys: self.array(HEADS, KEY_DIM, self.key),
                values,
                log_decay: self.array(HEADS, KEY_DIM, self.log_decay),
                beta: self.array(HEADS, 1, |_, _, _| beta),
            }
            .run(min_log_decay, state),
            None => Scan {
                queries: self.array(HEADS / 2, KEY_DIM, query),
                keys: self.array(HEADS / 2, KEY_DIM, self.key),
                values,
                log_decay: self.array(HEADS, 1, self.log_decay),
            }
            .run(state, backend),
        };
        result.unwrap()
    }

    /// The same token by token in f64. `state` has the order of the engine's.
    fn expected(&self, state: &mut [f64]) -> Vec<f64> {
        let mut outputs = Vec::new();
        for at in 0..ROWS * self.len * HEADS * VALUE_DIM {
            let (token, head, column) = (at / VALUE_DIM / HEADS, at / VALUE_DIM % HEADS, at % VALUE_DIM);
            let place =
                |channel: usize| ((token / self.len * HEADS + head) * KEY_DIM + channel) * VALUE_DIM + column;
            let group = if self.beta.is_some() { head } else { head / 2 };
            let read = |state: &[f64], with: Numbers| -> f64 {
                let term = |channel| state[place(channel)] * f64::from(with(token, group, channel));
                (0..KEY_DIM).map(term).sum()
            };
            for channel in 0..KEY_DIM {
                let its = if self.beta.is_some() { channel } else { 0 };
                state[place(channel)] *= f64::from((self.log_decay)(token, head, its)).exp();
            }
            let mut change = f64::from(value(token, head, column));
            if let Some(beta) = self.beta {
                change = f64::from(beta) * (change - read(state, self.key));
            }
            for channel in 0..KEY_DIM {
                state[place(channel)] += change * f64::from((self.key)(token, group, channel));
            }
            outputs.push(read(state, query));
        }
        outputs
    }

    /// Feeds the tokens twice, so that the second time begins with a state. A single token is compiled then.
    fn assert_matches_steps(&self, min_log_decay: f32, what: &str) {
        crate::runtime::device::select_for_test();
        let shape = [ROWS, HEADS, KEY_DIM, VALUE_DIM].map(|dim| dim as i32);
        let mut state = zeros_dtype(&shape, Dtype::Float32).unwrap();
        let mut exact = vec![0.0; state.size()];
        for backend in [Backend::detect(), Backend::metal()] {
            let (output, next) = self.run(min_log_decay, &state, &backend);
            let expected = self.expected(&mut exact);
            for (got, want) in [(&output, &expected), (&next, &exact)] {
                let got = got.contiguous().unwrap();
                got.eval().unwrap();
                assert_eq!(got.size(), want.len(), "{what}");
                for (got, want) in got.as_slice::<f32>().iter().zip(want) {
                    let is_close = (f64::from(*got) - want).abs() < 5e-5 * want.abs().max(1.0);
                    assert!(is_close, "{what}, {} tokens: {got}, not {want}", self.len);
                }
            }
            state = next;
        }
    }
}

#[test]
fn chunks_of_the_delta_rule_match_its_steps_at_any_decay() {
    let same_key: Numbers = |_, _, _| (KEY_DIM as f32).powf(-0.5);
    let cases: [(&str, Numbers, Numbers, f32); 4] = [
        ("the strongest decay", wave, |_, _, _| -5.0, -5.0),
        ("decays that differ by channel", wave, |_, _, channel| -5.0 * (channel % 2) as f32, -5.0),
        ("a lower bound", wave, |token, _, channel| -30.0 * ((token + channel) % 3).min(1) as f32, -30.0),
        ("one repeated key", same_key, |_, _, _| -1e-4, -5.0),
    ];
    for (what, key, log_decay, bound) in cases {
        for len in [1, 3, 16, 37] {
            let beta = Some(0.99);
            Case { len, key, log_decay, beta }.assert_matches_steps(bound, what);
        }
    }
}

#[test]
fn chunks_of_a_scan_match_its_steps_at_any_decay() {
    let cases: [(&str, Numbers); 2] = [
        ("decays that differ by head", |_, head, _| -0.1 * head as f32),
        ("small decays after a huge one", |token, _, _| if token % 20 == 1 { -3e4 } else { -0.01 }),
    ];
    for (what, log_decay) in cases {
        for len in [1, 3, 64, 150] {
            let (key, beta): (Numbers, _) = (wave, None);
            Case { len, key, log_decay, beta }.assert_matches_steps(0.0, what);
        }
    }
}

/// The slopes of ALiBi for six heads are those for four, and every other one of those for eight.
#[test]
fn lightning_decays_by_alibis_slopes_less_in_later_layers() {
    crate::runtime::device::select_for_test();
    for (layer, share) in [(0, 1.0), (3, 0.25)] {
        let got = Lightning::log_decay(6, layer, 5);
        let want = [2, 4, 6, 8, 1, 3].map(|exponent| -share * 0.5_f32.powi(exponent));
        let mut pairs = got.as_slice::<f32>().iter().zip(want);
        assert!(pairs.all(|(got, want)| (got / want - 1.0).abs() < 1e-4), "{got:?}, not {want:?}");
    }
}

/// A step checks five drafts, of which the first `kept - 1` are right. The next token must not see the others.
#[test]
fn states_go_back_to_the_last_accepted_draft() {
    let backend = Backend { dtype: Dtype::Float32, ..Backend::detect() };
    let slot = KvSlot::shared(256, 0);
    let feed =
        |start: u32, tokens: &[u32]| vec![Feed { slot, start, tokens: tokens.to_vec(), wants_logits: true }];
    let text: Vec<u32> = (0..26).map(|nth| nth * nth % 89).collect();
    for tiny in ["nemotron", "ling3", "ling2_q4"] {
        let decoder =
            crate::models::loader::load(&ModelFolder::open(&tiny_path(tiny)).unwrap(), &backend).unwrap();
        let after = |tokens: &[u32]| {
            let mut kv = decoder.new_slabs();
            let (slab, capacity) = (slot.slab, slot.capacity);
            kv.apply(KvOp::Resize { slab, rows: 1, capacity }).unwrap();
            decoder.step(feed(0, tokens), &mut kv).unwrap();
            kv
        };
        for kept in [1, 4, 6] {
            let mut drafted = after(&text[..20]);
            let mut pass = decoder.begin(feed(20, &text[20..])).unwrap();
            pass.has_drafts = true;
            decoder.advance(&mut pass, &mut drafted, decoder.layer_count()).unwrap();
            decoder.commit_first(&mut pass, &mut drafted, &[kept]).unwrap();
            let [got, want] = [drafted, after(&text[..20 + kept as usize])]
                .map(|mut kv| decoder.step(feed(20 + kept, &[7]), &mut kv).unwrap().unwrap());
            let error = got.subtract(want).unwrap().abs().unwrap().max(None).unwrap();
            let error = error.item_exact::<f32>();
            assert!(error < 1e-3, "{tiny}, {kept} tokens kept: {error}");
        }
    }
}
