//! Arguments of `pomona config`, `listen`, `tls`, `cache`, `engine` and `import`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// List every setting with its value and source, and what a running process has instead.
    Show,
    /// Write settings to the configuration file; `pomona config set --help` lists them.
    ///
    /// Settings that depend on each other go in one command: `tls.certificate FILE tls.key FILE`. A list has commas
    /// between its items.
    Set {
        /// One of the settings below.
        key: String,
        /// Its new value.
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Further keys, each with its value.
        #[arg(value_name = "KEY VALUE", allow_negative_numbers = true)]
        more: Vec<String>,
    },
    /// Remove settings from the configuration file, so that their defaults apply.
    Unset {
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Print the path of the configuration file.
    Path,
}

#[derive(Debug, Args)]
pub(crate) struct Listen {
    /// Move the clients' endpoint /v1 instead. On the network every request needs an API key.
    #[arg(long)]
    pub(crate) http: bool,
    /// Return to loopback.
    #[arg(long)]
    pub(crate) off: bool,
    /// Change an open endpoint to HTTPS, which a closed one serves once it opens.
    #[arg(long, requires = "http", conflicts_with = "no_tls")]
    pub(crate) tls: bool,
    /// Serve plain HTTP on the network, where others can read keys and prompts.
    #[arg(long, requires = "http")]
    pub(crate) no_tls: bool,
    /// Do not ask for confirmation on a terminal.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TlsCommand {
    /// Print the root certificate that clients must trust where an endpoint has the cluster's certificate, as PEM.
    ///
    /// It is valid only for `.local` names and private addresses.
    Root,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// Show the cache's size and limits, today's writes, and why it is off (the default).
    Show,
    /// Delete all cached blocks. Running answers are not affected.
    Clear,
}

#[derive(Debug, Subcommand)]
pub(crate) enum EngineCommand {
    /// Find inference servers on this machine that can be adopted, at their usual ports and at OLLAMA_HOST.
    Detect,
    /// Use another inference server for this node, instead of its own engine.
    ///
    /// You start, update and stop that server yourself. Its model joins the cluster's, its answers go through `/v1`,
    /// and the node limits its parallel requests. It gets the GPU to itself: the node's own engine stops, because two
    /// programs that compute on one Mac's GPU can crash the Mac.
    ///
    /// The model counts as not loaded while the server refuses connections, does not list it, or answers 503 at
    /// /health. If the server fails a request and then answers a tiny one, other Macs are tried, and then the client
    /// gets 500.
    Adopt {
        /// Its address, such as http://127.0.0.1:8080/v1 or localhost:11434.
        url: String,
        /// Model to use, if it has several.
        #[arg(long)]
        model: Option<String>,
        /// Name of the model in the cluster; its own by default, with `-` before an Ollama tag.
        #[arg(long)]
        name: Option<String>,
        /// Parallel requests; by default the server's number, or 2.
        ///
        /// One of several slots stays free of batch work, which the server cannot interrupt. Of four or more, the last
        /// free one is for editors.
        ///
        /// Without this flag, slots that share one context (llama-server, LM Studio's GGUF models) start a request only
        /// if its prompt and `max_tokens` fit beside the running ones, because a full context aborts them all. A lone
        /// request always starts, and one that fails beside others is tried again alone.
        #[arg(long)]
        slots: Option<u32>,
        /// Longest prompt and answer together, in tokens; by default the server's number, or 32768.
        #[arg(long)]
        context: Option<u32>,
        /// File with its API key, if it needs one. After changing the key, adopt the server again.
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        /// Adopt it even if it leaves the system less than 2 GiB of memory.
        #[arg(long)]
        force: bool,
        /// Do not ask, also if the name hides an alias of a private model.
        #[arg(long)]
        yes: bool,
    },
    /// List the adopted servers.
    Show,
    /// Return to the node's own engine, and forget the adopted servers. They keep running.
    Release,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Print a LiteLLM proxy's config.yaml as clouds for the configuration of coordinators.
    ///
    /// Comments at the top say what was not converted, and what to do next. Nothing is changed.
    Litellm {
        /// Path of the proxy's config.yaml.
        file: PathBuf,
        /// The cluster's model for a `model_name` of the file (may be repeated), such as
        /// `gpt-4o=mlx-community/Qwen3-8B`. Others keep their names.
        #[arg(long = "model", value_name = "FROM=TO")]
        models: Vec<String>,
    },
}
