//! `pomona selftest`, and the short self-test before a node's first engine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use pomona_tests::{
    Machine, SOON, batches, eventually, get_from, greedy, model_folder, post_to, programs, send,
};
use serde_json::{Value, json};

/// A run of `pomona selftest` in a process group and a temporary folder of its own.
struct Run {
    child: Child,
    temporary: tempfile::TempDir,
}

impl Run {
    fn start(machine: &Machine, arguments: &[&str]) -> Self {
        let temporary = tempfile::tempdir_in("/tmp").unwrap();
        let mut command = machine.command(arguments);
        command.env("TMPDIR", temporary.path()).process_group(0);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        Self { child: child.unwrap(), temporary }
    }

    /// Exit code, output and errors, after checking that no file or process is left.
    fn finish(self) -> (Option<i32>, String, String) {
        let group = self.child.id().to_string();
        let output = self.child.wait_with_output().unwrap();
        assert_eq!(fs::read_dir(self.temporary.path()).unwrap().count(), 0);
        eventually("its processes have ended", SOON, || {
            let listed = Command::new("ps").args(["-A", "-o", "pgid=", "-o", "stat="]).output();
            let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
            let mut living = listed.lines().filter(|line| !line.contains('Z'));
            living.all(|line| line.split_whitespace().next() != Some(&group))
        });
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }
}

fn report(machine: &Machine) -> Value {
    let (code, out, errors) = Run::start(machine, &["selftest", "--json"]).finish();
    let report: Value = serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out} {errors}"));
    assert_eq!(code, Some(i32::from(report["passed"] != true)), "{report:#}");
    report
}

fn read_json(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn step<'a>(report: &'a Value, name: &str) -> &'a Value {
    let mut steps = report["steps"].as_array().unwrap().iter();
    steps.find(|step| step["name"] == name).unwrap()
}

fn steps_that<'a>(report: &'a Value, verdict: &str) -> Vec<&'a str> {
    let steps = report["steps"].as_array().unwrap().iter();
    let steps = steps.filter(|step| step["verdict"] == verdict);
    steps.map(|step| step["name"].as_str().unwrap()).collect()
}

/// Level and text of the first thing that the doctor says about `what`.
fn diagnosis(machine: &Machine, what: &str) -> Option<(String, String)> {
    let (_, out, errors) = machine.pomona(&["--json", "doctor"]);
    let found: Vec<Value> = serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out} {errors}"));
    let one = found.iter().find(|one| one["what"] == what)?;
    Some((one["level"].as_str()?.to_owned(), one["found"].as_str()?.to_owned()))
}

fn install_engine(machine: &mut Machine, program: &[u8]) {
    let path = machine.path("pomona-engine");
    fs::write(&path, program).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    machine.set("POMONA_ENGINE_PROGRAM", path.to_string_lossy());
}

/// Installs a script with these arms for the engine's first argument; the real engine does the rest.
fn wrap_engine(machine: &mut Machine, arms: &str) {
    let real = programs().join("pomona-engine");
    let script = format!("#!/bin/sh\ncase \"$1\" in\n{arms}\nesac\nexec '{}' \"$@\"\n", real.display());
    install_engine(machine, script.as_bytes());
}

fn serve(machine: &mut Machine) {
    machine.start_node("mlx");
    eventually("the model answers", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
}

#[test]
fn selftest_passes_beside_a_running_node_and_cleans_up() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut machine = Machine::empty();
    machine.join(&coordinator, &["token", "create"]);
    machine.start_node("echo");
    machine.set("POMONA_ENGINE", "none");
    machine.set("POMONA_REQUIRE_KEYS", "true");
    machine.set("POMONA_API_KEY", "a-secret-of-the-user");

    let report = report(&machine);
    let passed = [
        "system",
        "engine",
        "kernels",
        "cluster",
        "chat",
        "killed engine",
        "equal rows",
        "ragged rows",
        "sensors",
        "loopback",
        "coordinators",
    ];
    assert_eq!(steps_that(&report, "passed"), passed, "{report:#}");
    assert_eq!(steps_that(&report, "skipped"), ["mDNS"]);
    let sensors = step(&report, "sensors")["details"].as_array().unwrap();
    assert!(sensors.iter().any(|sensor| sensor["raw"].is_string()), "{sensors:?}");
    assert!(!report.to_string().contains("a-secret"));
    assert!(!machine.path("node/engine-selftest.json").exists());
    assert_eq!(get_from(machine.node, "/healthz").0, 200);
}

#[test]
fn a_coordinator_that_does_not_answer_is_skipped() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut machine = Machine::empty();
    machine.join(&coordinator, &["token", "create"]);
    coordinator.stop();
    // The steps with an engine would only take time.
    machine.set("POMONA_ENGINE_PROGRAM", machine.path("nothing").to_string_lossy());

    let report = report(&machine);
    let coordinators = step(&report, "coordinators");
    assert_eq!(coordinators["verdict"], "skipped", "{report:#}");
    let why = coordinators["found"].as_str().unwrap();
    assert!(why.contains("does not answer"), "{why}");
}

#[test]
fn a_bug_report_of_a_failing_member_has_the_cause_and_no_name() {
    let mut coordinator = Machine::empty();
    coordinator.set("POMONA_NODE_NAME", "secret-hub");
    coordinator.start_up("echo");
    let key = batches::create_key(&coordinator, "secret-key", &[]);
    let mut machine = Machine::empty();
    let (model, home) = ("secret-org/secret-model", machine.path("secret home"));
    model_folder::write(&home, 0);
    assert!(machine.pomona(&["model", "pull", "--name", model, home.to_str().unwrap()]).0);
    machine.join(&coordinator, &["token", "create", "--name", "secret-laptop"]);
    machine.start_node("echo");
    eventually("the model answers", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
    let record = json!({
        "key": { "chip": "M5", "build": "b", "shape": "s" }, "models": [model], "in_use": [], "pending": [],
        "verdicts": { "delta-kernel": { "result": "wrong", "reason": format!("NaN in {model}") } },
        "running": null, "crashes": {},
    });
    fs::create_dir_all(machine.path("tuning")).unwrap();
    fs::write(machine.path("tuning/s.json"), record.to_string()).unwrap();
    let message = format!("secretary at $(uname -n) and 192.0.2.7 cannot open {}: no Metal", home.display());
    wrap_engine(&mut machine, &format!("*) echo \"{message}\" >&2; exit 1 ;;"));
    machine.set("POMONA_ENGINE", "none");
    machine.set("POMONA_API_KEY", key.as_str());
    machine.set("HOME", home.to_string_lossy());
    for variable in ["USER", "LOGNAME", "SUDO_USER"] {
        machine.set(variable, "secretary");
    }

    let file = machine.path("report.json");
    let (code, _, errors) = Run::start(&machine, &["selftest", "--report", file.to_str().unwrap()]).finish();
    assert!(code == Some(1) && errors.contains("report.json"), "{errors}");
    let (report, text) = (read_json(&file), fs::read_to_string(&file).unwrap());
    for planted in ["secret", "127.0.0.1", &key, &machine.node_id(), machine.state.path().to_str().unwrap()] {
        assert!(!text.contains(planted), "{planted}: {text}");
    }
    let (selftest, doctor, tuning) = (&report["selftest"], &report["doctor"], &report["tuning"][0]);
    let cause = "<name> at <name> and <address> cannot open <path>: no Metal";
    assert_eq!(step(selftest, "engine")["found"], cause);
    assert_eq!(step(selftest, "coordinators")["verdict"], "passed");
    assert!(
        step(selftest, "sensors")["details"].as_array().unwrap().iter().any(|one| one["raw"].is_string())
    );
    assert_eq!(doctor["cluster"]["nodes"].as_array().map(Vec::len), Some(2), "{text}");
    assert!(doctor["checks"].to_string().contains("engine tuning"), "{text}");
    assert_eq!(tuning["verdicts"]["delta-kernel"]["reason"], "NaN in <name>");
    assert_eq!(tuning["models"][0]["context"], model_folder::CONTEXT);
}

#[test]
fn a_bug_report_is_written_when_nothing_can_run() {
    let mut machine = Machine::empty();
    machine.configure("secret = 1");
    machine.set("TMPDIR", machine.path("secret/missing").to_string_lossy());
    let run = |file: &Path| machine.pomona(&["selftest", "--report", file.to_str().unwrap()]);
    let (ok, _, errors) = run(&machine.path("missing/report.json"));
    assert!(!ok && errors.contains("cannot write the report to"), "{errors}");

    let file = machine.path("report.json");
    assert!(!run(&file).0);
    let report = read_json(&file);
    assert!(report["selftest"]["error"].to_string().contains("TMPDIR"), "{report:#}");
    assert!(report["doctor"].is_null() && !report.to_string().contains("secret"), "{report:#}");
}

#[test]
fn signal_aborts_selftest_and_cleans_up() {
    let mut machine = Machine::empty();
    // The engine never answers, so the run cannot end before the signal.
    wrap_engine(&mut machine, "selftest) exit 2 ;;\n'') exec sleep 600 ;;");
    // The doctor then looks for no other servers.
    machine.set("POMONA_ENGINE", "none");
    for signal in ["INT", "TERM"] {
        let file = machine.path(signal);
        let run = Run::start(&machine, &["selftest", "--report", file.to_str().unwrap()]);
        let has_engine = |folder: &Path| folder.join("state/node/engine.json").exists();
        eventually("its cluster has an engine", SOON, || {
            let mut folders = fs::read_dir(run.temporary.path()).unwrap();
            folders.any(|folder| has_engine(&folder.unwrap().path()))
        });
        assert_eq!(read_json(&file)["selftest"]["error"], "it has not ended");
        send(signal, run.child.id());
        let (code, _, errors) = run.finish();
        assert!(code == Some(1) && errors.contains("interrupted"), "{errors}");
        let selftest = &read_json(&file)["selftest"];
        assert!(selftest["passed"] == false && selftest["error"].to_string().contains("interrupted"));
        assert_eq!(step(selftest, "system")["verdict"], "passed");
    }
}

#[test]
fn missing_engine_and_invalid_config_appear_in_the_report() {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE_PROGRAM", machine.path("nothing").to_string_lossy());
    let (code, table, errors) = Run::start(&machine, &["selftest"]).finish();
    assert!(code == Some(1) && errors.contains("failed: engine\n"), "{errors}");
    assert!(table.contains("FAILED") && table.contains("install.sh"), "{table}");

    // The engine is looked for beside the program then.
    let alone = tempfile::tempdir().unwrap();
    fs::copy(programs().join("pomona"), alone.path().join("pomona")).unwrap();
    machine.install(alone.path().to_owned());
    machine.configure("colour = 1");
    let report = report(&machine);
    assert_eq!(steps_that(&report, "passed"), ["system", "sensors", "loopback"]);
    let why = step(&report, "coordinators")["found"].as_str().unwrap();
    assert!(why.contains("configuration"), "{why}");
}

#[test]
fn a_tests_machine_skips_the_self_test_unless_a_fault_is_planted() {
    for (fault, is_tested) in [(None, false), (Some("joined-experts:wrong"), true)] {
        let mut machine = Machine::empty();
        machine.pull_model();
        machine.set("POMONA_ENGINE_DEVICE", "metal-on-cpu");
        if let Some(fault) = fault {
            machine.set("POMONA_TEST_FAULT", fault);
        }

        serve(&mut machine);

        let log = machine.log();
        assert_eq!(log.contains("testing a new engine build"), is_tested, "{log}");
    }
}

fn result_with(check: &Value) -> Value {
    json!({
        "build": pomona_common::machine::report::EngineBuild::default(),
        "device": "cpu", "mlx_version": "0", "gpu_limit": null, "elapsed_ms": 1, "checks": [check],
    })
}

#[test]
fn a_machine_that_computes_wrongly_loads_no_model_that_uses_the_block() {
    for (name, error, is_ignored, verdict, answers) in [
        ("norm/planted", 0.2, false, "loads no model:", false),
        ("norm/planted", 0.2, true, "engine.ignore_selftest", true),
        ("norm/planted", 0.19, false, "still answers", true),
        ("experts/planted", 0.9, false, "that uses this block", true),
    ] {
        let mut machine = Machine::empty();
        machine.pull_model();
        let result =
            result_with(&json!({ "name": name, "passed": false, "error": error, "tolerance": 0.001 }));
        wrap_engine(&mut machine, &format!("selftest) echo '{result}'; exit ;;"));
        machine.set("POMONA_IGNORE_SELFTEST", is_ignored.to_string());
        machine.start_up("mlx");

        let says = |command: &str, words: &str| machine.pomona(&["--json", command]).1.contains(words);
        eventually(verdict, SOON, || machine.pomona(&["status"]).1.contains(verdict));
        assert!(says("doctor", name));
        eventually("it answers, or says why not", SOON, || {
            let (status, body) = post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1));
            assert!(answers || status != 200, "{body}");
            if answers { status == 200 } else { body.to_string().contains("self-test") }
        });
    }
}

#[test]
fn faulty_fast_path_stays_disabled_and_doctor_reports_it() {
    let mut machine = Machine::empty();
    machine.pull_model();
    let check = json!({
        "name": "experts/planted", "passed": false, "error": 1.0, "tolerance": 0.001, "wrong_path": "sorted-experts",
    });
    let result = result_with(&check);
    let runs = machine.path("runs");
    let arms = format!("selftest) echo run >>'{}'; echo '{result}'; exit ;;", runs.display());
    wrap_engine(&mut machine, &arms);
    assert_eq!(diagnosis(&machine, "engine self-test"), None);
    for starts in [1, 2] {
        serve(&mut machine);
        machine.stop();
        let log = machine.log();
        assert_eq!(log.matches("disabled=\"sorted-experts\"").count(), starts, "{log}");
        assert_eq!(log.matches("are switched off").count(), starts, "{log}");
        assert_eq!(fs::read_to_string(&runs).unwrap(), "run\n");
    }
    let (level, found) = diagnosis(&machine, "engine self-test").unwrap();
    assert!(level == "warning" && found.contains("sorted-experts"), "{found}");

    // Another build gets its own verdict.
    wrap_engine(&mut machine, "");
    assert_eq!(diagnosis(&machine, "engine self-test"), None);
    serve(&mut machine);
    let (level, found) = diagnosis(&machine, "engine self-test").unwrap();
    assert_eq!(level, "ok", "{found}");
    assert_eq!(post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1)).0, 200);
    let record = fs::read_to_string(machine.path("node/engine-selftest.json")).unwrap();
    assert!(record.contains("libmlx"), "the library is part of the build: {record}");
}

/// BLAS's product of a row-major matrix and a vector, 10 % too large.
#[cfg(any(target_os = "linux", clippy))]
const WRONG_KERNEL: &str = "
void cblas_sgemv(int order, int transposed, int rows, int columns, float alpha, const float *a, int stride,
                 const float *x, int x_step, float beta, float *y, int y_step) {
    for (int row = 0; row < rows; row++) {
        float sum = 0;
        for (int column = 0; column < columns; column++) sum += a[(long)row * stride + column] * x[column];
        y[row] = 1.1f * alpha * sum + (beta == 0 ? 0 : beta * y[row]);
    }
}";

#[cfg(any(target_os = "linux", clippy))]
#[test]
fn a_planted_wrong_kernel_is_caught() {
    let mut machine = Machine::empty();
    let (source, library) = (machine.path("wrong.c"), machine.path("wrong.so"));
    fs::write(&source, WRONG_KERNEL).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]);
    assert!(compiler.status().unwrap().success());
    machine.set("LD_PRELOAD", library.to_string_lossy());
    machine.set("POMONA_ENGINE_DEVICE", "cpu");

    let report = report(&machine);
    let kernels = step(&report, "kernels");
    assert_eq!(kernels["verdict"], "failed", "{report:#}");
    assert!(kernels["details"]["failed"].to_string().contains("product/"), "{kernels:#}");

    machine.pull_model();
    machine.start_node("mlx");
    // Attention turns the 10 % into an error above 0.2.
    eventually("the model is refused", SOON, || machine.log().contains("has found wrong values"));
    assert_ne!(post_to(machine.node, "/v1/chat/completions", &greedy("Hi", 1)).0, 200);
    let (level, found) = diagnosis(&machine, "engine self-test").unwrap();
    assert!(level == "broken" && found.contains("attention/"), "{found}");
}

/// A changed byte would break the signature of a Mac's program.
#[cfg(any(target_os = "linux", clippy))]
#[test]
fn missing_library_is_reported_with_a_remedy() {
    let mut machine = Machine::empty();
    let whole = fs::read(programs().join("pomona-engine")).unwrap();
    let (needed, missing) = (b"libmlx.so\0", b"libnot.so\0");
    let at = whole.windows(needed.len()).position(|bytes| bytes == needed).unwrap();
    install_engine(&mut machine, &[&whole[..at], missing, &whole[at + needed.len()..]].concat());
    let says_so = |text: &str| text.contains("libnot.so") && text.contains("install Pomona again");

    let report = report(&machine);
    assert_eq!(steps_that(&report, "failed"), ["engine"]);
    assert!(says_so(step(&report, "engine")["found"].as_str().unwrap()), "{report:#}");
    assert_eq!(step(&report, "chat")["verdict"], "skipped");
    assert!(says_so(&diagnosis(&machine, "engine").unwrap().1));

    machine.pull_model();
    machine.start_node("mlx");
    eventually("the node says why", SOON, || says_so(&get_from(machine.node, "/v1/ready").1));
    // As an installer does: the old file may be running.
    fs::remove_file(machine.path("pomona-engine")).unwrap();
    std::os::unix::fs::symlink(programs().join("pomona-engine"), machine.path("pomona-engine")).unwrap();
    eventually("it recovers", SOON, || get_from(machine.node, "/v1/ready").0 == 200);
}
