//! `pomona launch`: becomes a coding agent that uses this machine's endpoint, or that of `--url`.

mod choice;
#[cfg(test)]
mod recipes;

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use pomona_admin::status::STATUS;
use pomona_admin::tools::{API_KEY_VARIABLE, NO_KEY, OPENCODE_SETTINGS, Target, Tool};
use pomona_cluster_config::Config;
use serde_json::json;

use self::choice::{Facts, ranked};
use crate::arguments::Launch;
use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::client::endpoint::models::ModelEntry;
use crate::host::machine::Machine;
use crate::models::fleet;
use crate::terminal::tables;

/// A node rescans its store every two seconds.
const PULL_NOTICE_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns only after `--print` or an error: the tool replaces this process, with its signals and exit status.
pub(crate) fn run(config: &Config, options: &Launch, json: bool) -> anyhow::Result<()> {
    let tool = options.tool;
    let program = match options.print {
        true => None,
        false => Some(find_program(tool)?),
    };
    let endpoint = Endpoint::remote(config, &options.remote)?.unwrap_or_else(|| Endpoint::for_tools(config));
    let facts = gather_facts(config, &endpoint)?;
    let listed = list_models(config, &endpoint, &facts)?;
    let mut model = match &options.model {
        Some(name) => named(&endpoint, name)?,
        None => choose(&endpoint, listed, &facts, tool)?,
    };
    if !options.print && !facts.is_loaded(&model.id) {
        model = load(&endpoint, model);
    }
    let target = Target {
        origin: endpoint.origin().to_owned(),
        model: model.id,
        context: model.context_window,
        has_vision: model.vision == Some(true),
    };
    if let Some(warning) = tool.context_warning(&target.model, target.context) {
        tables::inform(&format!("warning: {warning}"));
    }
    let mut invocation = tool
        .invocation(&target, &|name| std::env::var(name).ok())
        .with_context(|| format!("{OPENCODE_SETTINGS} is not a JSON object: correct or unset it"))?;
    if let Some(root) = &options.remote.cacert {
        let root = std::path::absolute(root)?.to_string_lossy().into_owned();
        invocation.variables.insert(tool.root_variable(), root);
        if let Some(warning) = tool.address_warning(&target.origin) {
            tables::inform(&format!("warning: {warning}"));
        }
    }
    invocation.arguments.extend(options.arguments.iter().cloned());
    let Some(program) = program else {
        match json {
            true => tables::print_json(&json!({
                "endpoint": target.origin, "model": target.model, "context": target.context,
                "vision": target.has_vision, "command": invocation,
            })),
            false => tables::say(&invocation.shell_line()),
        }
        return Ok(());
    };
    tables::inform(&format!(
        "Starting {} with {} ({} tokens of context) at {}",
        tool.title(),
        target.model,
        target.context,
        target.origin
    ));
    let key = std::env::var(API_KEY_VARIABLE).ok().filter(|key| !key.is_empty());
    let mut command = Command::new(&program);
    command.args(&invocation.arguments).envs(&invocation.variables);
    command.env(invocation.key_variable, key.as_deref().unwrap_or(NO_KEY));
    for name in invocation.unset {
        command.env_remove(name);
    }
    let error = command.exec();
    bail!("cannot start {}: {error}", program.display())
}

fn find_program(tool: Tool) -> anyhow::Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_program = |file: &PathBuf| {
        let metadata = std::fs::metadata(file);
        metadata.is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
    };
    let found = std::env::split_paths(&path).map(|folder| folder.join(tool.program())).find(is_program);
    found.with_context(|| {
        format!(
            "{} is not installed (no `{}` on the PATH): install it with `npm install -g {}`",
            tool.title(),
            tool.program(),
            tool.package()
        )
    })
}

fn gather_facts(config: &Config, endpoint: &Endpoint) -> anyhow::Result<Facts> {
    let mut loaded = endpoint.readiness()?.loaded;
    if endpoint.is_remote() {
        return Ok(Facts { loaded, ..Facts::default() });
    }
    // Away from the cluster there is no status, and this machine's models still answer.
    let status = admin::get(config, &STATUS).unwrap_or_default();
    loaded.extend(status.loaded.iter().map(ToString::to_string));
    Ok(Facts {
        hardware: fleet::own_hardware(config, &status),
        stored: pomona_node::store::scan(&Machine::of(config).models_folder()),
        catalogue: status.models.into_iter().map(|model| model.record).collect(),
        loaded,
    })
}

/// Right after a pull, waits until the node has found the model.
fn list_models(config: &Config, endpoint: &Endpoint, facts: &Facts) -> anyhow::Result<Vec<ModelEntry>> {
    let changed = std::fs::metadata(Machine::of(config).models_folder()).and_then(|folder| folder.modified());
    let is_recent =
        || changed.as_ref().is_ok_and(|at| at.elapsed().is_ok_and(|age| age < PULL_NOTICE_TIMEOUT));
    loop {
        let listed = endpoint.model_entries()?;
        let is_listed = |name: &str| listed.iter().any(|model| model.id == name);
        if !is_recent() || facts.stored.iter().all(|model| is_listed(model.name.as_str())) {
            return Ok(listed);
        }
        std::thread::sleep(PULL_POLL_INTERVAL);
    }
}

fn named(endpoint: &Endpoint, name: &str) -> anyhow::Result<ModelEntry> {
    let Some(model) = endpoint.model_entry(name)? else {
        if endpoint.is_remote() {
            bail!(pomona_admin::unknown_name("model", name, endpoint.models()?));
        }
        bail!("no model `{name}`: `pomona models` lists them, `pomona pull OWNER/MODEL` downloads one");
    };
    if !model.task.unwrap_or_default().is_chat() || endpoint.lacks_tools(name) {
        bail!("{name} is not a chat model, so it cannot call tools: choose another, or leave out --model");
    }
    Ok(model)
}

fn choose(
    endpoint: &Endpoint,
    listed: Vec<ModelEntry>,
    facts: &Facts,
    tool: Tool,
) -> anyhow::Result<ModelEntry> {
    let mut models = ranked(listed, facts, tool).into_iter();
    let best = models.find(|model| !endpoint.lacks_tools(&model.id));
    best.context("no chat model is available: download one with `pomona pull OWNER/MODEL`")
}

/// Asks for one token, because only a loaded model has a usable context. The tool reports a lasting failure itself.
fn load(endpoint: &Endpoint, model: ModelEntry) -> ModelEntry {
    tables::inform(&format!("Waiting for {} to answer", model.id));
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let request = json!({ "model": model.id, "max_tokens": 1, "messages": messages });
    match endpoint.chat(&request, &[]).and_then(|_| endpoint.model_entry(&model.id)) {
        Ok(loaded) => loaded.unwrap_or(model),
        Err(error) => {
            tables::inform(&format!("warning: {error:#}"));
            model
        }
    }
}
