//! One model over two ranks of mlx_lm.server, which MLX's ring joins on loopback.

use std::path::{Path, PathBuf};
use std::process::Command;

use pomona_rig::{Process, python};
use pomona_tests::{Cluster, SOON, eventually, free_port, get_from, installed, post_to, root};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{SERVED, asking, content, is_served, node, serve, with_empty_hub};

const CHAT: &str = "/v1/chat/completions";
const PROMPT: &str = "What is the capital of France?";
const TOKENS: u32 = 24;
/// On a Mac, two ranks must not share the GPU.
const ON_CPU: &str =
    "import mlx.core as mx; mx.set_default_device(mx.cpu); import mlx_lm.server as s; s.main()";

struct Group {
    packages: PathBuf,
    folder: TempDir,
    /// The model's folder, which is also its name at the server.
    model: String,
    /// Port of rank 0, the only rank that speaks HTTP.
    port: u16,
}

impl Group {
    /// With a tiny Llama, whose two KV heads give each rank one.
    fn new() -> Self {
        let (packages, folder) = (installed("POMONA_TEST_ORACLE"), tempfile::tempdir().unwrap());
        let model = folder.path().canonicalize().unwrap().join("model");
        let mut command = python(&packages);
        command.arg(root().join("xtask/mlx/servable.py"));
        command.arg(root().join("node/engine/tests/tiny/plain")).arg(&model);
        let made = command.output().unwrap();
        assert!(made.status.success(), "{made:?}");
        Self { packages, folder, model: model.display().to_string(), port: free_port() }
    }

    fn server(&self) -> Command {
        let mut command = python(&self.packages);
        command.args(["-c", ON_CPU, "--model", &self.model]);
        with_empty_hub(command, self.folder.path())
    }

    /// Starts the ranks as `mlx.launch` does, but without a parent that ends one when the other dies.
    fn start(&self) -> [Process; 2] {
        let hosts = self.folder.path().join("hosts.json");
        let addresses = [(); 2].map(|()| [format!("127.0.0.1:{}", free_port())]);
        std::fs::write(&hosts, json!(addresses).to_string()).unwrap();
        let mut ranks = [0, 1].map(|rank| self.start_rank(rank, &hosts));
        let ready = format!("http://127.0.0.1:{}/v1/models", self.port);
        ranks[0].wait_for(&ready, SOON).unwrap();
        ranks
    }

    fn start_rank(&self, rank: u32, hosts: &Path) -> Process {
        let mut command = self.server();
        command.args(["--host", "127.0.0.1", "--port", &self.port.to_string()]);
        command.env("MLX_RANK", rank.to_string()).env("MLX_HOSTFILE", hosts);
        let log = self.folder.path().join(format!("rank-{rank}.log"));
        Process::start(&mut command, &log).unwrap().without_grace()
    }

    /// The answer of one process with the whole model.
    fn unsharded_answer(&self) -> String {
        let server = serve(self.server(), self.folder.path());
        let (status, answer) = post_to(server.port, CHAT, &asking(&self.model, PROMPT, TOKENS));
        assert!(status == 200 && !content(&answer).is_empty(), "{answer}");
        content(&answer).to_owned()
    }
}

fn loaded_models(home: &Cluster) -> Value {
    node(home)["report"]["engine"]["models"].clone()
}

#[test]
#[ignore = "large: `cargo xtask test servers`"]
fn a_group_of_two_mlx_lm_ranks_is_adopted() {
    let group = Group::new();
    let expected = group.unsharded_answer();
    let home = Cluster::start("echo:1");
    let [first, second] = group.start();
    let url = format!("http://127.0.0.1:{}/v1", group.port);
    home.json(&["engine", "adopt", &url, "--name", SERVED]);
    let body = asking(SERVED, PROMPT, TOKENS);
    is_served(&home, &expected, &body);
    eventually("the model is reported", SOON, || loaded_models(&home)[SERVED].is_object());

    // Rank 0 goes on listing the model, so only its health tells of the loss.
    second.kill();
    eventually("the model is no longer offered", SOON, || {
        let models = loaded_models(&home);
        models.is_object() && models[SERVED].is_null()
    });
    assert_eq!(get_from(group.port, "/v1/models").0, 200);
    let (status, answer) = post_to(home.node, CHAT, &body);
    assert_eq!(status, 503, "{answer}");

    // A new group at the same address needs no second adoption.
    first.kill();
    let _ranks = group.start();
    is_served(&home, &expected, &body);
}
