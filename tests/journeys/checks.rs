//! What the guide promises after each of its steps, as its reader's tools would see it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pomona_rig::Process;
use pomona_tests::{SOON, eventually, greedy, transcript};
use serde_json::Value;

use crate::computer::Computer;
use crate::world::{COOL_WATTS, MODEL, World};

const THIS_MAC: &str = "http://127.0.0.1:7710/v1/chat/completions";
pub(crate) const ON_RACK: &str = "x-pomona-pools: rack";
pub(crate) const ON_LAPTOP: &str = "x-pomona-pools: laptop";
const AGENT: &str = "user-agent: claude-cli/2.1.353 (external, cli)";
const EDITOR: &str = "user-agent: Zed/0.198.3";
const HOT_WATTS: u32 = 70;
const AGENT_STREAMS: usize = 4;
/// They outlast the check.
const AGENT_TOKENS: u32 = 8000;

/// Gets the outputs of the guide's commands so far.
pub(crate) type Check = fn(&World, &[String]);

pub(crate) fn desk_answers(world: &World, _: &[String]) {
    let id = node_id(world, "desk", "rack");
    wait_for(world.at("desk"), MODEL, AGENT, &answer_of(&id));
}

pub(crate) fn mini_answers(world: &World, _: &[String]) {
    let id = node_id(world, "mini", "rack");
    wait_for(world.at("mini"), MODEL, AGENT, &answer_of(&id));
}

pub(crate) fn laptop_answers(world: &World, _: &[String]) {
    let (laptop, id) = (world.at("laptop"), node_id(world, "laptop", "laptop"));
    wait_for(laptop, MODEL, EDITOR, &answer_of(&id));
    wait_for(laptop, MODEL, ON_RACK, ANY_ANSWER);
}

pub(crate) fn laptop_stays_cool(world: &World, outputs: &[String]) {
    laptop_answers(world, outputs);
    let (laptop, id) = (world.at("laptop"), node_id(world, "laptop", "laptop"));
    let running_here = || laptop.json("why")["unmarked"]["running_here"].take();
    let streams: Vec<_> = (0..AGENT_STREAMS).map(|number| Stream::start(laptop, number)).collect();
    eventually("the cool laptop runs all agents", SOON, || running_here() == AGENT_STREAMS);

    laptop.draw(HOT_WATTS);
    eventually("the hot laptop keeps two agents", SOON, || running_here() == 2);
    for stream in &streams {
        let before = stream.events();
        // More than a failed stream's last events.
        eventually("every agent's answer continues", SOON, || stream.events() > before + 5);
    }
    let editor = ask(laptop, MODEL, EDITOR, SOON);
    assert!(editor.contains(&answer_of(&id)), "{editor}");
    let agent = ask(laptop, MODEL, AGENT, SOON);
    assert!(agent.contains(ANY_ANSWER) && !agent.contains(&answer_of(&id)), "{agent}");
    laptop.draw(COOL_WATTS);
}

/// The mini's user stands for a colleague.
pub(crate) fn unplugged_laptop_answers_only_its_owner(world: &World) {
    let (laptop, mini) = (world.at("laptop"), world.at("mini"));
    let by_laptop = answer_of(&node_id(world, "laptop", "laptop"));
    wait_for(mini, MODEL, ON_LAPTOP, &by_laptop);
    laptop.unplug();
    wait_for(mini, MODEL, ON_LAPTOP, "the owner of laptop declined");
    for header in [EDITOR, ON_LAPTOP] {
        let (own, other) = (ask(laptop, MODEL, header, SOON), ask(mini, MODEL, header, SOON));
        assert!(own.contains(&by_laptop) && !other.contains(&by_laptop), "{own}\n{other}");
    }
    laptop.draw(COOL_WATTS);
    wait_for(mini, MODEL, ON_LAPTOP, &by_laptop);
}

pub(crate) fn hosted_answers(world: &World, _: &[String]) {
    let id = node_id(world, "hosted", "rented");
    wait_for(world.at("desk"), MODEL, "x-pomona-pools: rented", &answer_of(&id));
}

pub(crate) fn endpoint_needs_tls_and_a_key(world: &World, outputs: &[String]) {
    let key = transcript::completed("--header 'authorization: Bearer sk-pomona-…'", outputs);
    let post = |scheme: &str, options: &str| {
        let line = format!(
            "curl --silent --show-error --include --max-time 60 --cacert pomona-team/root.crt {options} --data '{}' \
             {scheme}://desk.local:7711/v1/chat/completions",
            chat(MODEL, "Hello", 1)
        );
        world.at("guest").run(&line).1
    };
    wait_until_it_has("the team's endpoint", ANY_ANSWER, |_| post("https", &key));
    let without_key = post("https", "");
    assert!(without_key.contains(" 401 "), "{without_key}");
    let plain = post("http", &key);
    assert!(plain.contains("tls_required"), "{plain}");
}

/// Waits until a machine is connected in this role.
pub(crate) fn node_id(world: &World, name: &str, role: &str) -> String {
    let mut node = Value::Null;
    eventually(&format!("{name} is connected"), SOON, || {
        let nodes = world.at("desk").json("nodes");
        let found = nodes.as_array().into_iter().flatten().find(|node| node["name"] == name);
        node = found.cloned().unwrap_or_default();
        node["connected"] == true
    });
    assert_eq!(node["role"], role, "{name}");
    node["id"].as_str().unwrap().to_owned()
}

/// In a response that has an answer.
pub(crate) const ANY_ANSWER: &str = "\"finish_reason\"";

/// In a response that has an answer of this node.
pub(crate) fn answer_of(id: &str) -> String {
    format!("{ANY_ANSWER} from {id}")
}

/// Asks a machine's own endpoint until the response has this text.
pub(crate) fn wait_for(at: &Computer, model: &str, header: &str, wanted: &str) {
    let what = format!("{model} at {}, with {header},", at.name);
    wait_until_it_has(&what, wanted, |timeout| ask(at, model, header, timeout));
}

fn wait_until_it_has(what: &str, wanted: &str, ask: impl Fn(Duration) -> String) {
    let began = Instant::now();
    loop {
        // Short at first, so that a request on a dead connection does not count as time without one.
        let response = ask(Duration::from_secs(1) + began.elapsed() / 4);
        if response.contains(wanted) {
            return;
        }
        assert!(began.elapsed() < SOON, "{what} never gave {wanted}; last:\n{response}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The head and body of the response to a short chat at a machine's own endpoint, then the id of the node that answered.
pub(crate) fn ask(at: &Computer, model: &str, header: &str, timeout: Duration) -> String {
    // A known conversation would stay on the machine that had it.
    let prompt = format!("{:?}", std::time::UNIX_EPOCH.elapsed().unwrap());
    let mut curl = at.curl();
    curl.args(["--include", "--max-time", &timeout.as_secs().to_string()]);
    curl.args(["--header", header, "--data", &chat(model, &prompt, 1).to_string(), THIS_MAC]);
    let response = String::from_utf8_lossy(&curl.output().unwrap().stdout).into_owned();
    let node = response.lines().find_map(|line| line.strip_prefix("x-pomona-node: "));
    let answer = node.filter(|_| response.contains(ANY_ANSWER)).map(answer_of);
    format!("{response}\n{}", answer.unwrap_or_default())
}

fn chat(model: &str, prompt: &str, max_tokens: u32) -> Value {
    let mut body = greedy(prompt, max_tokens);
    body["model"] = model.into();
    body
}

/// An agent's long answer; it ends with the value.
struct Stream {
    _curl: Process,
    file: PathBuf,
}

impl Stream {
    fn start(at: &Computer, number: usize) -> Self {
        let prompt = format!("{:?}: step {number}", std::time::UNIX_EPOCH.elapsed().unwrap());
        let mut body = chat(MODEL, &prompt, AGENT_TOKENS);
        body["stream"] = true.into();
        body["ignore_eos"] = true.into();
        // A greedy answer soon repeats itself, and then ends early.
        body["temperature"] = 2.into();
        let file = at.path(&format!("stream-{number}"));
        let mut curl = at.curl();
        curl.args(["--header", AGENT, "--data", &body.to_string(), THIS_MAC]);
        let curl = Process::spawn(curl.stdout(File::create(&file).unwrap())).unwrap();
        Self { _curl: curl.without_grace(), file }
    }

    fn events(&self) -> usize {
        let received = fs::read(&self.file).unwrap();
        String::from_utf8_lossy(&received).matches("data: ").count()
    }
}
