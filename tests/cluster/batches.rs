//! Batch jobs finish while their submitter is gone, and coordinators and nodes are killed.

pub(crate) mod large_lines;
pub(crate) mod sizes;
mod speed;

use std::time::{Duration, Instant};

use pomona_tests::batches::{Client, assert_billed_once, create_key, has_ended, input, succeeded, text_of};
use pomona_tests::{MODEL, Machine, eventually, greedy};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::{SOON, found, holders, is_whole, join, leader, status};

const KEY_NAME: &str = "night-shift";
const KILL_INTERVAL: Duration = Duration::from_secs(20);
const DOWNTIME: Duration = Duration::from_secs(3);
const MIN_KILLS: usize = 3;
/// Time for which a job is sized, so that it lasts beyond the last of those kills.
const JOB_TIME: Duration = Duration::from_secs(55);

const ECHO_LINES: usize = 20_000;
/// A line takes 0.6 s. With 48 lines on each of four nodes, the job lasts `JOB_TIME` or longer on any machine.
const ECHO: &str = "echo:150";
const ECHO_TOKENS: u32 = 4;
const REAL_LINES: usize = 200;

/// Three coordinators and nodes in the rack.
struct Site {
    coordinators: [Machine; 3],
    nodes: Vec<Machine>,
    engine: &'static str,
    key: String,
}

impl Site {
    fn start(engine: &'static str, nodes: usize) -> Self {
        let mut coordinators = [(); 3].map(|()| Machine::empty());
        // Direct requests must not count against the job's key.
        coordinators[0].admit_guests();
        found(&mut coordinators, |first| vec!["--coordinator".into(), first.quic()]);
        let key = create_key(&coordinators[0], KEY_NAME, &[]);
        let mut site = Self { coordinators, nodes: Vec::new(), engine, key };
        for _ in 0..nodes {
            let node = Machine::empty();
            node.pull_model();
            site.add(node);
        }
        eventually("all have the model", SOON, || {
            site.coordinators.iter().all(|one| holders(one, MODEL) == nodes)
        });
        site
    }

    fn add(&mut self, mut node: Machine) {
        let at = &self.coordinators[0];
        join(at, &node, "rack", Some(&at.quic()));
        node.set("OPENBLAS_NUM_THREADS", "1");
        // Answers have to last, also when they repeat themselves.
        node.set("POMONA_SPECULATION", "false");
        node.start_node(self.engine);
        self.nodes.push(node);
    }

    fn client(&self) -> Client<'_> {
        Client { port: self.coordinators[0].coordinator, key: &self.key }
    }

    /// Submits at a laptop, which is gone for good afterwards.
    fn submit_and_leave(&self, file: &str) -> String {
        let (at, mut laptop) = (&self.coordinators[0], Machine::empty());
        join(at, &laptop, "laptop", Some(&at.quic()));
        laptop.start_node("none");
        let client = Client { port: laptop.node, key: &self.key };
        client.wait_ready();
        let id = client.submit(file);
        laptop.kill();
        id
    }

    /// Kills a coordinator and a node at each interval until the job has ended. Returns how often.
    fn disturb(&mut self, id: &str, all_lines: usize) -> usize {
        self.client().wait_for(id, |batch| succeeded(batch) > 0);
        let mut kills = 0;
        loop {
            let due = Instant::now() + KILL_INTERVAL;
            let lines = succeeded(&self.client().batch(id));
            let (is_leader, node) = (kills % 2 == 0, kills % self.nodes.len());
            let victim = (leader(&self.coordinators) + usize::from(!is_leader)) % 3;
            println!("{}", json!({ "kill": kills + 1, "leader": is_leader, "lines_done": lines }));
            self.coordinators[victim].kill();
            self.nodes[node].kill();
            kills += 1;
            std::thread::sleep(DOWNTIME);
            self.coordinators[victim].start_coordinator();
            self.nodes[node].start_node(self.engine);
            eventually("all are back", SOON, || self.coordinators.iter().all(|one| is_whole(one, 3)));
            // A quick machine would end the job between two kills.
            let is_far = |done| (done - lines) as usize >= all_lines / (2 * MIN_KILLS);
            let is_due = |batch: &Value| {
                succeeded(batch) > lines && (Instant::now() >= due || is_far(succeeded(batch)))
            };
            let batch = self.client().wait_for(id, |batch| has_ended(batch) || is_due(batch));
            if has_ended(&batch) {
                return kills;
            }
        }
    }

    /// Runs a job to its end under kills, and checks its lines and its bill.
    fn finish_under_kills(&mut self, id: &str, lines: usize) -> (Vec<Value>, Value) {
        let began = Instant::now();
        let kills = self.disturb(id, lines);
        let seconds = began.elapsed().as_secs_f64();
        let output = self.client().complete_output(id, lines);
        for coordinator in &self.coordinators {
            assert_billed_once(coordinator, KEY_NAME, &output);
        }
        let machines = self.client().batch(id)["pomona"]["machines"].take();
        let count = |machine: &Value| machine["lines"].as_u64().expect("lines");
        let by_machine: Vec<_> = machines.as_array().expect("machines").iter().map(count).collect();
        let figures =
            printed(json!({ "lines": lines, "kills": kills, "seconds": seconds, "by_machine": by_machine }));
        assert!(kills >= MIN_KILLS && by_machine.len() == self.nodes.len(), "{figures}");
        assert_eq!(by_machine.iter().sum::<u64>(), lines as u64);
        (output, figures)
    }

    /// Adds a node without the model. Returns the seconds from its loaded model to its first line.
    fn add_mini(&mut self) -> f64 {
        self.add(Machine::empty());
        let id = self.nodes.last().expect("a node").node_id();
        let engine = || {
            let status = status(&self.coordinators[0]);
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            let node = nodes.find(|node| node["id"] == id.trim());
            node.map_or_default(|node| node["report"]["engine"].clone())
        };
        eventually("the mini gets the model", SOON, || engine()["models"][MODEL].is_object());
        let loaded = Instant::now();
        eventually("it takes lines", SOON, || engine()["classes"]["batch"]["tokens"].as_u64() > Some(0));
        loaded.elapsed().as_secs_f64()
    }
}

/// Prints figures before the next step can fail.
fn printed(figures: Value) -> Value {
    println!("{figures}");
    figures
}

/// A line with the instruction that all lines share.
fn review(number: usize, tokens: u32) -> Value {
    let mut body = greedy(&format!("Write a short review of product {number}"), tokens);
    body["ignore_eos"] = true.into();
    body
}

pub(crate) fn on_echo_nodes(scale: Scale) -> Value {
    let mut site = Site::start(ECHO, 3);
    let id = site.submit_and_leave(&input((0..ECHO_LINES).map(|index| review(index, ECHO_TOKENS))));
    // Echo engines queue no lines, so the job alone asks for no fourth replica.
    let keyless = Client { key: "none", ..site.client() };
    keyless.ok("POST", pomona_tests::batches::CHAT, &review(0, ECHO_TOKENS));
    let first_line_s = site.add_mini();
    printed(json!({ "mini_first_line_s": first_line_s }));
    let (output, mut figures) = site.finish_under_kills(&id, ECHO_LINES);
    // The echo engine's answer is a function of the prompt.
    let keyless = Client { key: "none", ..site.client() };
    for (index, line) in output.iter().enumerate().step_by(997) {
        let direct = keyless.ok("POST", pomona_tests::batches::CHAT, &review(index, ECHO_TOKENS));
        assert_eq!(text_of(&line["response"]["body"]), text_of(&direct), "line {index}");
    }
    figures["mini_first_line_s"] = first_line_s.into();
    assert!(first_line_s <= scale.time_limit(5.0), "{figures}");
    figures
}

pub(crate) fn on_real_engines(scale: Scale) -> Value {
    let mut site = Site::start("mlx", 2);
    let speed = speed::measure(&site.coordinators[0], &site.nodes);
    let undisturbed = printed(json!(speed));

    // A line's prompt costs about as much as the tokens of a measured line, and longer answers do not repeat it.
    let lines_per_s = speed.job_lines_per_s.max(speed.warm_up_lines_per_s);
    let growth = JOB_TIME.as_secs_f64() * lines_per_s / REAL_LINES as f64;
    let tokens = (f64::from(speed::TOKENS) * (2.0 * growth - 1.0).max(1.0)).ceil() as u32;
    let id = site.submit_and_leave(&input((0..REAL_LINES).map(|index| review(index, tokens))));
    let (output, disturbed) = site.finish_under_kills(&id, REAL_LINES);
    for line in &output {
        assert_eq!(line["response"]["body"]["usage"]["completion_tokens"], tokens, "{line}");
    }
    if scale == Scale::Full {
        assert!(speed.throughput_ratio >= 0.95 && speed.ttft_ratio <= 1.5, "{undisturbed}");
    }
    json!({ "undisturbed": undisturbed, "disturbed": disturbed, "tokens_each": tokens })
}
