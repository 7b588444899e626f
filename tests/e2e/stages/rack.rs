//! A coordinator that shares every long prefill, and rack nodes with a tiny model.

use std::fs;
use std::path::Path;

use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::{Map, Value, json};

use crate::coordinators::leads;
use crate::disk_cache::{assert_same_answer, long_prompt};
use crate::sleep::seen;
use crate::tiny;

const MODEL: &str = "tiny";
const NAMES: [&str; 3] = ["mini-a", "mini-b", "mini-c"];
const STARTED: &str = "replicas prefill a prompt together";
const RESTORED: &str = "restored from stages";
pub(super) const WATTS: f64 = 20.0;

pub(super) struct Rack {
    pub(super) coordinator: Machine,
    pub(super) nodes: Vec<Machine>,
    /// Indices of the nodes that run.
    pub(super) live: Vec<usize>,
    prompts: u32,
}

/// Lengths of the logs at one moment.
pub(super) struct Mark {
    coordinator: usize,
    nodes: Vec<usize>,
}

/// An answer whose whole prompt all live nodes prefilled together.
pub(super) struct Shared {
    pub(super) prompt: String,
    pub(super) answer: Value,
    pub(super) before: Mark,
}

impl Rack {
    /// Without a disk cache, no node but the one that answered has a prompt afterwards.
    pub(super) fn start(family: &str, nodes: usize, has_disk_cache: bool) -> Self {
        let mut coordinator = Machine::empty();
        coordinator.set("POMONA_SHARED_PREFILL", "always");
        coordinator.start_coordinator();
        eventually("the coordinator leads", SOON, || leads(&coordinator));
        let start = |name: &&str| {
            let mut node = tiny::machine(MODEL, family, "cpu", add_third_layer);
            node.script_sensors(&json!({ "power_watts": WATTS }));
            node.set("OPENBLAS_NUM_THREADS", "1");
            if !has_disk_cache {
                node.set("POMONA_DISK_CACHE_MIB", "0");
            }
            node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
            node.start_node("mlx");
            node
        };
        let machines = NAMES[..nodes].iter().map(start).collect();
        Self { coordinator, nodes: machines, live: (0..nodes).collect(), prompts: 0 }
    }

    /// Waits until the live nodes report the model, no sequence and no row in use.
    pub(super) fn wait_until_idle(&self) {
        for index in &self.live {
            eventually(&format!("{} is idle", NAMES[*index]), SOON, || {
                let engine = seen(&self.coordinator, NAMES[*index])["report"]["engine"].take();
                let model = &engine["models"][MODEL];
                model["running"] == 0 && model["waiting"] == 0 && engine["kv_used"] == 0
            });
        }
    }

    /// A prompt of at most 5,100 tokens that begins like no earlier one.
    pub(super) fn new_prompt(&mut self, tokens: usize) -> String {
        self.prompts += 1;
        let subject = format!("{:x<3}", self.prompts);
        long_prompt(&subject)[..tokens].to_owned()
    }

    /// Asks until all live nodes take part: on a loaded machine, a report may be late or still show earlier work.
    pub(super) fn share(&mut self, tokens: usize) -> Shared {
        let mut shared = None;
        eventually("all nodes prefill a prompt together", SOON, || {
            self.wait_until_idle();
            let (prompt, before) = (self.new_prompt(tokens), self.mark());
            let answer = complete(self.coordinator.coordinator, &prompt);
            let has_all = self.stages_since(&before).len() == self.live.len();
            if has_all && self.missing_since(&before) == Some(0) {
                shared = Some(Shared { prompt, answer, before });
            }
            shared.is_some()
        });
        shared.unwrap()
    }

    /// Compares an answer with that of one engine, at the endpoint of a node that has neither answered nor failed.
    pub(super) fn assert_as_one_engine(&self, prompt: &str, answer: &Value, failed: Option<usize>) {
        let answered = self.node_of(answer);
        let is_other = |index: &usize| *index != answered && Some(*index) != failed;
        let other = (0..self.nodes.len()).find(is_other).unwrap();
        let before = self.mark();
        let alone = complete(self.nodes[other].node, prompt);
        assert_eq!((self.node_of(&alone), cached(&alone)), (other, 0), "{alone}");
        assert!(self.stages_since(&before).is_empty());
        assert_same_answer(answer, &alone);
        assert_eq!(answer["usage"], alone["usage"], "tokens are billed once, as input");
    }

    pub(super) fn node_of(&self, answer: &Value) -> usize {
        let has_answered = |name: &&str| seen(&self.coordinator, name)["id"] == answer["pomona"][0]["node"];
        NAMES.iter().position(has_answered).unwrap()
    }

    pub(super) fn mark(&self) -> Mark {
        Mark {
            coordinator: self.coordinator.log().len(),
            nodes: self.nodes.iter().map(|node| node.log().len()).collect(),
        }
    }

    /// The nodes of the first shared prefill that has started since, in the order of their layers.
    pub(super) fn stages_since(&self, mark: &Mark) -> Vec<usize> {
        let log = self.coordinator.log();
        let line = fields_of(&log[mark.coordinator..], STARTED).unwrap_or_default();
        let mut stages: Vec<usize> = (0..NAMES.len()).filter(|index| line.contains(NAMES[*index])).collect();
        stages.sort_by_key(|index| line.find(NAMES[*index]));
        stages
    }

    /// Tokens that a decoder asked its stages for and did not get; `None` if none has logged its result.
    pub(super) fn missing_since(&self, mark: &Mark) -> Option<u64> {
        let missing = |index| self.logged_since(mark, index, RESTORED, "missing");
        (0..self.nodes.len()).filter_map(missing).max()
    }

    /// A number in a node's first line with this message.
    pub(super) fn logged_since(&self, mark: &Mark, node: usize, message: &str, field: &str) -> Option<u64> {
        let log = self.nodes[node].log();
        let mut fields = fields_of(&log[mark.nodes[node]..], message)?.split_whitespace();
        fields.find_map(|pair| pair.strip_prefix(field)?.strip_prefix('=')?.parse().ok())
    }
}

/// The rest of the first complete line with this message.
fn fields_of<'a>(log: &'a str, message: &str) -> Option<&'a str> {
    Some(log.split_once(message)?.1.split_once('\n')?.0)
}

pub(super) fn complete(port: u16, prompt: &str) -> Value {
    let body = json!({
        "model": MODEL, "prompt": prompt, "temperature": 0, "max_tokens": 8, "logprobs": 1, "ignore_eos": true,
    });
    let (status, answer) = post_to(port, "/v1/completions", &body);
    assert_eq!(status, 200, "{answer}");
    answer
}

pub(super) fn cached(answer: &Value) -> u64 {
    answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

/// Repeats the first layer of a model that has two, so that each of three nodes gets one.
fn add_third_layer(folder: &Path) {
    let (config_file, weights_file) = (folder.join("config.json"), folder.join("model.safetensors"));
    let mut config: Value = serde_json::from_slice(&fs::read(&config_file).unwrap()).unwrap();
    if config["num_hidden_layers"] != 2 {
        return;
    }
    config["num_hidden_layers"] = 3.into();
    fs::write(config_file, config.to_string()).unwrap();

    let file = fs::read(&weights_file).unwrap();
    let (length, rest) = file.split_first_chunk::<8>().unwrap();
    let (header, data) = rest.split_at(u64::from_le_bytes(*length) as usize);
    let mut header: Map<String, Value> = serde_json::from_slice(header).unwrap();
    let mut data = data.to_vec();
    for (name, mut tensor) in header.clone() {
        if name.contains(".layers.0.") {
            let [start, end] = [0, 1].map(|side| tensor["data_offsets"][side].as_u64().unwrap() as usize);
            tensor["data_offsets"] = json!([data.len(), data.len() + end - start]);
            data.extend_from_within(start..end);
            header.insert(name.replace(".layers.0.", ".layers.2."), tensor);
        }
    }
    let mut header = Value::Object(header).to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let file = [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat();
    fs::write(weights_file, file).unwrap();
}
