//! `pomona launch`: becomes a coding agent that uses this machine's endpoint, or that of `--url`.

mod local_settings;
#[cfg(test)]
mod recipes;

use std::io::IsTerminal;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};
use pomona_admin::shell_word;
use pomona_admin::tools::{API_KEY_VARIABLE, Invocation, NO_KEY, Target, Tool, codex, opencode};
use pomona_cluster_config::Config;
use serde_json::json;

use super::choice::{choose, gather_facts, list_models};
use crate::arguments::Launch;
use crate::client::endpoint::Endpoint;
use crate::client::endpoint::models::ModelEntry;
use crate::terminal::tables;

/// Returns only after `--print` or an error: the tool replaces this process, with its signals and exit status.
pub(crate) fn run(config: &Config, options: &Launch, json: bool) -> anyhow::Result<()> {
    let tool = options.tool;
    let program = if options.print { None } else { Some(find_program(tool)?) };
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
    let mut invocation = tool.invocation(&target, &|name| std::env::var(name).ok()).with_context(|| {
        format!("{} is not a JSON object: correct or unset it", opencode::SETTINGS_VARIABLE)
    })?;
    if let Some(root) = options.remote.cacert.as_ref().filter(|_| endpoint.is_remote()) {
        let roots = local_settings::with_users_roots(config, root, tool.root_variable())?;
        invocation.variables.insert(tool.root_variable(), roots);
        if let Some(warning) = tool.address_warning(&target.origin) {
            tables::inform(&format!("warning: {warning}"));
        }
    }

    if endpoint.owners_key().is_some() {
        let file = std::path::absolute(config.state_folder().owner_secret())?;
        invocation.key_file = Some(file.to_string_lossy().into_owned());
    }

    let mut arguments = options.arguments.clone();
    match (tool, &program) {
        (Tool::Codex, Some(_)) => local_settings::prepare_codex(config, &target, &mut invocation)?,
        (Tool::OpenCode, Some(program)) => {
            local_settings::separate_opencode(program)?;
            local_settings::prepare_opencode(command(program, &invocation), &mut invocation)?;
        }
        (Tool::Claude, _) => {
            local_settings::separate_claude(config, &arguments, &mut invocation)?;
            local_settings::prepare_claude(config, &target, &mut arguments, &mut invocation)?
        }
        // The printed line would begin an empty database.
        (Tool::OpenCode, None) => {
            find_program(tool).ok().map_or(Ok(()), |program| local_settings::separate_opencode(&program))?;
        }
        (Tool::Codex, None) => {}
    }
    if tool == Tool::Codex {
        local_settings::separate_codex(config, &mut invocation)?;
        invocation.arguments.extend(codex::profile_arguments(&arguments));
    }
    invocation.arguments.extend(arguments);

    let Some(program) = program else {
        if json {
            tables::print_json(&json!({
                "endpoint": target.origin, "model": target.model, "context": target.context,
                "vision": target.has_vision, "command": invocation,
            }))
        } else {
            tables::say(&invocation.shell_line())
        }
        return Ok(());
    };
    announce(options, &target, &endpoint);
    let error = command(&program, &invocation).args(&invocation.arguments).exec();
    bail!("cannot start {}: {error}", program.display())
}

fn announce(options: &Launch, target: &Target, endpoint: &Endpoint) {
    let (tool, Target { model, context, origin, .. }) = (options.tool, target);
    tables::inform(&format!(
        "Starting {} with {model} ({context} tokens of context) at {origin}",
        tool.title()
    ));

    // The agent's own last line names a command that lacks Pomona's settings and folder.
    if std::io::stderr().is_terminal() {
        let mut start = format!("pomona launch {}", tool.program());
        if endpoint.is_remote() {
            start.push_str(&format!(" --url {}", shell_word(origin)));
            let root = options.remote.cacert.iter();
            start.extend(root.map(|root| format!(" --cacert {}", shell_word(&root.to_string_lossy()))));
        }
        tables::inform(&tool.resume_advice(&format!("{start} --")));
    }
}

/// The program with the invocation's variables and Pomona's key.
fn command(program: &Path, invocation: &Invocation) -> Command {
    let key = std::env::var(API_KEY_VARIABLE).ok().filter(|key| !key.is_empty());
    let key = key.or_else(|| std::fs::read_to_string(invocation.key_file.as_ref()?).ok());
    let mut command = Command::new(program);
    command.envs(&invocation.variables).env(invocation.key_variable, key.as_deref().unwrap_or(NO_KEY));
    for name in invocation.unset {
        command.env_remove(name);
    }
    command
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

fn named(endpoint: &Endpoint, name: &str) -> anyhow::Result<ModelEntry> {
    let Some(model) = endpoint.model_entry(name)? else {
        if endpoint.is_remote() {
            bail!(pomona_admin::unknown_name("model", name, endpoint.models()?));
        }
        bail!("no model `{name}`: `pomona models` lists them, `pomona pull OWNER/MODEL` downloads one");
    };
    if !model.task.unwrap_or_default().is_chat() || endpoint.lacks_tools(&model) {
        bail!("{name} is not a chat model, so it cannot call tools: choose another, or leave out --model");
    }
    Ok(model)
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
