//! Arguments of `pomona model`, `plan`, `stop` and `rm`.

use std::fmt;

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

#[derive(Debug, Subcommand)]
pub(crate) enum ModelCommand {
    /// Find a model: its size, which of your machines it fits, and its context and speed there.
    ///
    /// Without words it lists the built-in choice of good models. With words it also searches the Hugging Face hub.
    Search {
        /// Parts of the model's name, such as `qwen coder`.
        words: Vec<String>,
        /// List only models for this work.
        #[arg(long = "for", value_name = "TASK")]
        purpose: Option<Purpose>,
    },
    /// Download or import a model: from a hub (mlx-community/…), a folder, a GGUF file, or a wheel.
    ///
    /// A model that the cluster has is copied from there; on an operator's machine OWNER/MODEL means the hub.
    /// A model of the hub is OWNER/MODEL or its URL; add :Q4_K_M for a GGUF file, @REVISION for a branch or commit.
    /// Models of Ollama and LM Studio on this machine are ollama:NAME:TAG and lmstudio:PUBLISHER/MODEL. A wheel is a
    /// file, or PACKAGE==VERSION of the package index at PIP_INDEX_URL.
    ///
    /// It waits up to ten seconds until scripts can use the model. If the endpoint needs a key, set POMONA_API_KEY.
    Pull(PullArguments),
    /// Show a model's size, context and digest, and the machines that store it and have it loaded.
    Show {
        /// The model, as `pomona list` shows it.
        name: String,
    },
    /// List the models and partial downloads on this machine.
    #[command(visible_alias = "ls")]
    List {
        /// List only partial downloads; --json lists them only with this option.
        #[arg(long)]
        partial: bool,
    },
    /// Set how many nodes hold a model, which ones, and for how long.
    ///
    /// Omitted options stay unchanged. By default a model is loaded on every node that stores it and has
    /// room, and is unloaded when a requested model needs the memory.
    Place(Place),
    /// Give a model another name, on every machine; without arguments, list the aliases.
    ///
    /// Tools request their vendor's models: `pomona model alias 'claude-*' my-model` answers Claude Code with yours.
    Alias {
        /// A name, or a pattern in which * stands for any text; put it in quotes.
        alias: Option<String>,
        /// The model that answers, as `pomona models` shows it.
        model: Option<String>,
        /// Remove the alias instead of setting it.
        #[arg(long, requires = "alias", conflicts_with = "model")]
        remove: bool,
        /// Accept what stays behind with the former model, even its privacy, and do not ask.
        #[arg(long, requires = "alias")]
        yes: bool,
    },
    /// Show or override the sampling values and the reasoning effort for requests that omit them.
    ///
    /// A request's own values come first, then overrides, then the model's files. Without arguments, list the overrides.
    Sampling {
        /// The model, as `pomona models` shows it.
        model: Option<String>,
        /// Overrides such as temperature=0.7, top_k=20 or reasoning_effort=low; FIELD=default removes one.
        #[arg(value_name = "FIELD=VALUE")]
        settings: Vec<String>,
        /// Remove all overrides of the model.
        #[arg(long, requires = "model", conflicts_with = "settings")]
        reset: bool,
    },
    /// Show or set whether an embedding or rerank model cuts long inputs instead of refusing them.
    ///
    /// The setting holds at every endpoint, unless a request has `truncate`. Without arguments, list all such models.
    Truncate {
        /// The model, as `pomona models` shows it.
        model: Option<String>,
        /// Whether it cuts an input to its context; off at first.
        #[arg(value_parser = ["on", "off"])]
        setting: Option<String>,
    },
    /// Delete a model from this machine, or from other machines.
    ///
    /// It lists the deleted and the remaining copies. With its last copy a model leaves the catalogue.
    #[command(visible_alias = "rm")]
    Remove(RemoveArguments),
    /// Free disk: delete copies that this machine does not use, and that another machine keeps.
    ///
    /// Loaded, pinned and planned models stay, and so does every last copy.
    Prune(Prune),
}

/// The work that a model suits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Purpose {
    Chat,
    Agents,
    Completion,
    Images,
    Embeddings,
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

#[derive(Debug, Default, Args)]
pub(crate) struct PullArguments {
    /// Model of the cluster, hub name or URL, folder, GGUF file, wheel, PACKAGE==VERSION, ollama:NAME or lmstudio:NAME.
    pub(crate) source: String,
    /// Name to serve it under; required for folders, files and wheels.
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Store a fine-tune of that model: this LoRA adapter of mlx-lm or PEFT, as a folder, hub name or URL.
    #[arg(long, requires = "name")]
    pub(crate) adapter: Option<String>,
    /// Bring it to this node, by name or id, and wait until it answers there. May be repeated.
    ///
    /// The node downloads a model of the hub that the cluster lacks. Otherwise it gets a copy, which a rented
    /// Mac takes from the hub if it can. Other nodes than this machine's need an operator.
    ///
    /// The pull continues after Ctrl-C; keep this Mac awake only for a local file or folder. Afterwards the model is
    /// loaded there, and pinned if its --replicas or --pool would unload it. A copy to a colleague's laptop waits for
    /// mains power, and a download from the hub does not. After a coordinator's restart, pull again. If you cancel a
    /// pull in the dashboard, a running copy continues, so remove the model afterwards.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Bring it to every machine of this kind: one downloads it, and the others copy it. May be repeated.
    #[arg(long = "pool", value_name = "POOL", value_parser = ["laptop", "rack", "rented"])]
    pub(crate) pools: Vec<String>,
    /// Do not ask before the name of another model or of an alias is taken.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArguments {
    /// The model, as `pomona models` or `pomona model list` shows it.
    pub(crate) name: String,
    /// Delete only its partial download on this machine.
    #[arg(long, conflicts_with_all = ["nodes", "all"])]
    pub(crate) partial: bool,
    /// Delete it from this node instead, and stop its download there. May be repeated.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Delete it from every connected node and from the catalogue.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
    /// Accept what is lost with a last copy, and do not ask.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Prune {
    /// Prune this node instead, by name or id; for operators.
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Only list the copies and the space.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask.
    #[arg(long)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Place {
    /// Its name, as `pomona models` shows it.
    pub(crate) model: String,
    /// Number of nodes that hold it for the team, or `everywhere`.
    ///
    /// A number turns copies on demand off. A laptop keeps its owner's copy, unless the number is 0.
    #[arg(long)]
    pub(crate) replicas: Option<String>,
    /// The kinds of machine that may hold it: laptop, rack, rented, or `any`; may be repeated.
    ///
    /// Without `laptop`, it unloads the model from laptops.
    #[arg(long = "pool", value_parser = ["laptop", "rack", "rented", "any"])]
    pub(crate) pools: Vec<String>,
    /// Pin it to this node, by name or id; `none` removes the pins. May be repeated.
    #[arg(long = "pin")]
    pub(crate) pins: Vec<String>,
    /// With several pools, whether to prefer one that has no replica yet.
    #[arg(long)]
    pub(crate) spread: Option<bool>,
    /// When to unload it. `always`: never; `while-there-is-room`: when other models need the memory;
    /// a number: after so many seconds without a request, until the next one.
    #[arg(long)]
    pub(crate) keep: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Show which model is on which node, and which cannot be placed.
    Show,
    /// How the latest plans differ from the ones before, and what the next one would change.
    Diff {
        /// How many of the latest plans to show.
        #[arg(long, default_value_t = 5)]
        plans: usize,
    },
    /// Explain for each node why it has one model or not.
    Explain {
        /// The model, as `pomona models` shows it.
        model: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Stop {
    /// The model, as `pomona ps` shows it.
    pub(crate) model: String,
    /// Unload it from this node instead, by name or id; for operators. May be repeated.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Unload it from every node; for operators.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// The models, as `pomona list` shows them.
    #[arg(required = true, value_name = "MODEL")]
    pub(crate) models: Vec<String>,
    /// Delete them from this node instead; for operators. May be repeated.
    #[arg(long = "node", value_name = "NODE")]
    pub(crate) nodes: Vec<String>,
    /// Delete them from every connected node and from the catalogue; for operators.
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) all: bool,
    /// Accept what is lost with a last copy, and do not ask.
    #[arg(long)]
    pub(crate) yes: bool,
}
