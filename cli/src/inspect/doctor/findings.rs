//! What the facts about a machine mean for its user. Pure.

mod attention;
mod cluster;
mod device;
mod long_inputs;
mod membership;
mod network;
mod processes;
mod sleep;
mod tuning;

use std::fmt;
use std::path::PathBuf;

use pomona_admin::attention::Severity;
use pomona_admin::attention::machines::{CERTIFICATE_LOW, low_disk, of_folder, of_unsaved_keys};
use pomona_admin::shell_word;
use pomona_common::StateFolder;
use pomona_common::machine::selftest::FastPath;
use pomona_node::engine_check::Outcome;
use pomona_store::links::DanglingLink;
use serde::{Serialize, Serializer};

use self::cluster::{cluster, coordinators, discovery};
pub(super) use self::sleep::should_be_held_awake;
use super::facts::{COORDINATOR_PORT, Facts, ModelProblem, Port, VersionProblem};
use crate::terminal::format::counted;

/// With fewer, the system resets connections that come in a burst.
const BACKLOG_LOW: u32 = 1024;

/// Severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Level {
    #[serde(rename = "ok")]
    Good,
    /// The checked part works, and may surprise.
    #[serde(rename = "warning")]
    Warning,
    /// The checked part does not work.
    #[serde(rename = "broken")]
    Bad,
}

impl From<Severity> for Level {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Bad => Level::Bad,
            Severity::Warn => Level::Warning,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Level::Good => "ok",
            Level::Warning => "warning",
            Level::Bad => "BROKEN",
        })
    }
}

/// The check of the coordinators, on a machine that has one and on one that has none.
const COORDINATOR_HERE: &str = "coordinator here";
const CLUSTER: &str = "cluster";
const PLACE: &str = "place in the cluster";

/// Scripts know that check by one name on every machine.
fn json_name<S: Serializer>(what: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(if what == CLUSTER { COORDINATOR_HERE } else { what })
}

/// Result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    #[serde(serialize_with = "json_name")]
    pub(super) what: &'static str,
    pub(super) level: Level,
    pub(super) found: String,
    /// What to do about it.
    pub(super) advice: Option<String>,
}

fn good(what: &'static str, found: impl Into<String>) -> Finding {
    Finding { what, level: Level::Good, found: found.into(), advice: None }
}

fn finding(level: Level, what: &'static str, found: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { what, level, found: found.into(), advice: Some(advice.into()) }
}

/// What the facts mean, in the order in which one would look.
pub(super) fn findings(facts: &Facts) -> Vec<Finding> {
    let mut all = vec![state(facts), disk(facts)];
    all.extend(processes::unfinished_work(facts));
    all.extend(facts.dangling_links.iter().map(dangling_link));
    all.extend(nodes_folder(facts));
    all.extend(processes::crashing_engine(facts).or_else(|| engine(facts)));
    all.extend(device::failure(facts));
    all.extend(selftest(facts));
    all.extend(facts.tuning.iter().flat_map(tuning::findings));
    all.extend(facts.unknown_variables.iter().map(|note| unknown_variable(note)));
    all.extend(facts.model_problems.iter().map(model_setting));
    all.extend(facts.version_problems.iter().map(model_version));
    all.extend(sleep::sleep(facts));
    all.extend(facts.servers.iter().map(server));
    all.extend(ports(facts));
    all.extend(tls(facts));
    all.extend(backlog(facts));
    if let Some(refusal) = membership::refusal(facts) {
        all.push(refusal);
        return all;
    }
    all.push(place(facts));
    all.extend(processes::stopped(facts).or_else(|| processes::unlisted(facts)));
    all.extend(network::local_network(facts));
    // This command is exempt from the denial, so its own probes would blame the coordinators.
    if !network::is_cut_off(facts) {
        all.extend(coordinators(facts));
        all.extend(discovery(facts));
        all.extend(cluster(facts));
    }
    all.extend(processes::node_states(facts));
    all.extend(unsaved_keys(facts));
    all.extend(attention::findings(facts));
    all.extend(facts.status.iter().flatten().flat_map(long_inputs::findings));
    all.extend(services(facts));
    all
}

fn unsaved_keys(facts: &Facts) -> Option<Finding> {
    let item = of_unsaved_keys(facts.own.as_ref()?)?;
    Some(finding(Level::Bad, "API keys", item.problem, item.remedy))
}

fn unknown_variable(note: &str) -> Finding {
    finding(Level::Warning, "variable", note, "correct or unset the variable")
}

fn tls(facts: &Facts) -> Option<Finding> {
    let what = "TLS certificate";
    let advice = "replace the files of tls.certificate and tls.key, which a rented Mac needs unless you choose `pomona listen --http --no-tls`; otherwise `pomona logs` says why no coordinator renews it";
    let certificate = match facts.tls.as_ref()? {
        Ok(certificate) => certificate,
        Err(why) => return Some(finding(Level::Bad, what, why.as_str(), advice)),
    };
    let hosts =
        if certificate.hosts.is_empty() { "addresses only".to_owned() } else { certificate.hosts.join(", ") };
    Some(match certificate.left {
        None => good(what, format!("for {hosts}; issued on this machine")),
        Some(left) if left.is_zero() => finding(Level::Bad, what, format!("for {hosts}; expired"), advice),
        Some(left) if left < CERTIFICATE_LOW => {
            let found = format!("for {hosts}; expires in {}", counted(left.as_secs().div_ceil(3600), "hour"));
            finding(Level::Warning, what, found, advice)
        }
        Some(left) => {
            good(what, format!("for {hosts}; valid for {}", counted(left.as_secs() / 86_400, "day")))
        }
    })
}

fn state(facts: &Facts) -> Finding {
    let what = "state folder";
    let path = facts.state.display();
    match facts.state_mode {
        None => good(what, format!("{path} is created at the first start")),
        Some(mode) if mode & 0o077 == 0 => good(what, path.to_string()),
        Some(mode) => finding(
            Level::Warning,
            what,
            format!("other users can read {path} (mode {mode:o}), which holds keys"),
            format!("chmod 700 {}", shell_word(&path.to_string())),
        ),
    }
}

fn dangling_link(DanglingLink { link, target }: &DanglingLink) -> Finding {
    let found = format!("{} links to {}, which is not there", link.display(), target.display());
    finding(Level::Bad, "models folder", found, DanglingLink::REMEDY)
}

/// What only the node's process can tell: macOS lets Terminal read disks that it denies to a service.
fn nodes_folder(facts: &Facts) -> Option<Finding> {
    let item = of_folder(facts.own.as_ref()?).filter(|_| facts.dangling_links.is_empty())?;
    Some(finding(Level::Bad, "models folder", item.problem, item.remedy))
}

fn disk(facts: &Facts) -> Finding {
    let what = "disk";
    let Some(free) = facts.disk_free else {
        return finding(
            Level::Warning,
            what,
            "its free space cannot be read",
            "check that the state folder exists",
        );
    };
    let found = format!("{:.1} GiB free", free as f64 / (1u64 << 30) as f64);
    match low_disk(free) {
        Some((severity, advice)) => finding(severity.into(), what, found, advice),
        None => good(what, found),
    }
}

fn engine(facts: &Facts) -> Option<Finding> {
    let what = "engine";
    Some(match facts.engine.as_ref()? {
        Ok(info) => good(what, info.clone()),
        Err(why) => finding(
            Level::Bad,
            what,
            why.clone(),
            "install Pomona with its install.sh, build it with `cargo xtask build`, set engine.program, or POMONA_ENGINE=none for a machine without models",
        ),
    })
}

fn selftest(facts: &Facts) -> Vec<Finding> {
    let what = "engine self-test";
    let warning = |found: String, advice| finding(Level::Warning, what, found, advice);
    let (switched_off, failures, wrong) = match &facts.selftest {
        None => return Vec::new(),
        Some(Outcome::Tested { switched_off, failures, wrong }) => (switched_off, failures, wrong),
        Some(Outcome::Unsupported) => {
            return vec![warning("this engine has none".into(), "install Pomona again, to update it")];
        }
        Some(Outcome::Inconclusive(why)) => {
            return vec![warning(
                why.clone(),
                "restart the node to repeat it; `pomona selftest` tests the engine too, but does not change this result",
            )];
        }
    };
    let mut all = Vec::new();
    if !switched_off.is_empty() {
        let paths = FastPath::list(switched_off.iter().copied());
        all.push(warning(
            format!("fast paths gave wrong results and are switched off: {paths}"),
            "answers are slower without them: report it, with the file from `pomona selftest --report pomona-report.json`",
        ));
    }
    if !wrong.is_empty() {
        let advice = "no model that uses these blocks loads here, unless `engine.ignore_selftest` is set: report it, with the file from `pomona selftest --report pomona-report.json`";
        all.push(finding(Level::Bad, what, failures.join("\n"), advice));
    } else if !failures.is_empty() {
        all.push(warning(
            failures.join("\n"),
            "that proves no wrong result, so every model loads: report it, with the file from `pomona selftest --report pomona-report.json`",
        ));
    }
    if all.is_empty() {
        all.push(good(what, "passed on this build"));
    }
    all
}

fn model_setting(problem: &ModelProblem) -> Finding {
    let (found, advice) = match problem {
        ModelProblem::NotStored(model) => (
            format!("{model} has settings, but is not stored here"),
            "they apply once it is; `pomona model list` shows the names of stored models".to_owned(),
        ),
        ModelProblem::IgnoresKvBits(model) => (
            format!("{model} keeps its KV in 16 bits, because its sparse attention does not support kv_bits"),
            "remove that setting".to_owned(),
        ),
        ModelProblem::DraftNotStored { model, draft } => (
            format!("{model} runs without its draft model {draft}, which is not stored here"),
            format!("pomona model pull {draft}"),
        ),
        ModelProblem::CannotDraft { model, draft } => (
            format!(
                "{model} runs without its draft model {draft}, which is an encoder, has an n-gram table, or is on an adopted server"
            ),
            "set draft_model to a small chat model with the same tokenizer".to_owned(),
        ),
    };
    finding(Level::Warning, "model settings", found, advice)
}

fn model_version(problem: &VersionProblem) -> Finding {
    let (found, advice) = match problem {
        VersionProblem::Differs(model) => (
            format!("the files of {model} on this machine differ from the cluster's"),
            "after an update they follow by themselves; if another program replaced them, pull the model again from its source"
                .to_owned(),
        ),
        VersionProblem::Waits(model) => (
            format!("a new version of {model} is stored here, and does not serve yet"),
            format!(
                "if that lasts, `pomona logs` or the same pull on an operator's machine says why; `pomona model remove --partial {model}` deletes it"
            ),
        ),
        VersionProblem::StaysLocal(model, taken) => {
            let (found, advice) = crate::models::store::local::explain(model, taken);
            return finding(Level::Warning, "model name", found, advice);
        }
    };
    finding(Level::Warning, "model version", found, advice)
}

fn backlog(facts: &Facts) -> Option<Finding> {
    let backlog = facts.listen_backlog.filter(|backlog| *backlog < BACKLOG_LOW)?;
    let setting = if facts.macos { "kern.ipc.somaxconn" } else { "net.core.somaxconn" };
    Some(finding(
        Level::Warning,
        "listen backlog",
        format!("the system queues {backlog} connections: a larger burst of clients loses some"),
        format!("`sudo sysctl {setting}=4096`, then restart the coordinator"),
    ))
}

fn ports(facts: &Facts) -> impl Iterator<Item = Finding> {
    let ports = facts.ports.iter().copied();
    let used = ports.filter(|(what, ..)| *what != COORDINATOR_PORT || !facts.is_plain_node());
    // An older Pomona publishes no settings, and holds its ports while it is frozen.
    let has_no_status = matches!(facts.status, Some(Err(_)));
    let judged = move |port| if port == Port::Taken && has_no_status { Port::Stalled } else { port };

    used.map(move |(what, address, port)| match judged(port) {
        Port::Free => good(what, format!("{address} is free")),
        Port::Ours => good(what, format!("Pomona answers at {address}")),
        Port::Stalled => finding(
            Level::Bad,
            what,
            format!("{address} is in use, but Pomona does not respond there"),
            format!("restart it: {}", facts.setup.restart_commands()),
        ),
        Port::Taken => finding(
            Level::Bad,
            what,
            format!("another program has {address}"),
            "stop it, or set another address: POMONA_NODE_HTTP, POMONA_COORDINATOR_HTTP",
        ),
    })
}

fn place(facts: &Facts) -> Finding {
    let what = PLACE;
    if let Some(why) = &facts.damaged {
        let folder = shell_word(&StateFolder::new(&facts.state).membership().to_string_lossy());
        let advice = format!(
            "`rm -r {folder}`; then run `pomona token create` on an operator's machine, and the line that it prints here"
        );
        return finding(Level::Bad, what, format!("its membership is damaged: {why}"), advice);
    }
    match (facts.node, facts.is_coordinator) {
        _ if facts.is_single_mac() && !facts.expired => {
            good(what, "the whole cluster; `pomona token create --listen` adds a Mac")
        }
        (Some(node), _) if facts.expired => finding(
            Level::Warning,
            what,
            format!("node {}; its certificate has expired", node.short()),
            "a reachable coordinator renews it if `pomona nodes` there lists this machine; otherwise join again",
        ),
        (Some(node), true) => good(what, format!("node {}, and a coordinator", node.short())),
        (Some(node), false) => good(what, format!("node {}", node.short())),
        (None, true) => good(what, "a coordinator"),
        (None, false) => finding(
            Level::Warning,
            what,
            "none: it serves itself only",
            "join a cluster with a token from `pomona token create`, or create one with `pomona up`",
        ),
    }
}

/// Two programs that use Metal at once can bring a Mac down (vllm-mlx issue 442).
fn server((program, url): &(&'static str, String)) -> Finding {
    finding(
        Level::Warning,
        "other server",
        format!("{url} answers, probably {program}: two programs on one GPU compete for its memory"),
        format!("`pomona engine adopt {url}` makes it this node's engine; or stop it"),
    )
}

fn services(facts: &Facts) -> Vec<Finding> {
    let what = "service";
    if facts.services.is_empty() {
        let advice = if facts.setup.coordinator.is_running && !facts.setup.node.is_running {
            "`pomona coordinator install-service`"
        } else {
            // Unlike `install-service`, it takes over from a process in the foreground.

            "`pomona up --service`"
        };
        if facts.is_single_mac() {
            return vec![good(what, format!("none; {advice} starts Pomona with the machine"))];
        }
        return vec![finding(Level::Warning, what, "none: nothing starts with the machine", advice)];
    }
    let of_path = |path: &PathBuf| {
        let shown = path.display();
        if path.to_string_lossy().contains("LaunchAgents") {
            finding(
                Level::Bad,
                what,
                format!("{shown} is a launch agent: macOS silently blocks those from the local network"),
                "remove it, and use `pomona node install-service`, which makes a daemon",
            )
        } else {
            good(what, shown.to_string())
        }
    };
    facts.services.iter().map(of_path).collect()
}

#[cfg(test)]
mod tests;
