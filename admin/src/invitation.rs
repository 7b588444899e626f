//! The block of shell lines that connects a machine outside the cluster. It saves a script, which gives the URL, the key
//! and the root certificate to one command at a time.

use serde::{Deserialize, Serialize};

use crate::tools::{API_KEY_VARIABLE, ROOT_VARIABLE, Target, Tool, URL_VARIABLE, host_of, shell_functions};
use crate::{Access, Endpoint, Route, shell_word};

/// The invitation for a key's holder, without the secret.
pub const INVITATION: Endpoint<(), Invitation, 1> =
    Endpoint::get("/admin/v1/keys/{key}/invitation", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[INVITATION.route];

/// Stands for the secret, which the cluster does not keep.
const PLACEHOLDER: &str = "YOUR_KEY";
const FOLDER: &str = "~/pomona-team";
/// Stands for the URL that the script chooses. It makes every word that has it a quoted one.
const CHOSEN_URL: &str = "<URL>";
/// Seconds for which the script waits for one endpoint.
const PROBE_TIMEOUT_S: u32 = 4;
/// For curl, Node and Python. All but Node's replace the usual roots.
const ROOT_VARIABLES: [&str; 4] =
    ["CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Shell lines, in which the first `YOUR_KEY` stands for the secret.
    pub block: String,
    /// Sentences for the operator, with commands in backticks.
    pub notes: Vec<String>,
}

impl Invitation {
    pub fn with_secret(&self, secret: &str) -> String {
        self.block.replacen(PLACEHOLDER, secret, 1)
    }
}

/// The lines for one endpoint or more, with their root certificate as PEM and the agents' model.
pub fn block(origins: &[&str], root: Option<&str>, target: Option<&Target>) -> String {
    // One command, so that its options and folder do not stay in the user's shell.
    let mut lines =
        vec!["sh <<'INVITATION'".to_owned(), format!("set -e; umask 077; mkdir -p {FOLDER}; cd {FOLDER}")];
    if let Some(root) = root {
        lines.push(format!("cat > root.crt <<'END'\n{}\nEND", root.trim_end()));
    }
    lines.push("cat > run <<'END'".to_owned());
    // A line break in a name could end the file early.
    let script = script(origins, root.is_some(), target).into_iter();
    lines.extend(script.map(|line| line.replace(char::is_control, "")));
    lines.extend(["END", "chmod 700 run; ./run", "INVITATION"].map(str::to_owned));
    lines.join("\n")
}

fn script(origins: &[&str], has_root: bool, target: Option<&Target>) -> Vec<String> {
    let mut lines = vec!["#!/bin/sh".to_owned()];
    // Before `set -a`, with which bash would export the function.
    lines.extend(has_root.then(roots_function).into_iter().flatten());
    lines.extend(target.iter().flat_map(|_| shell_functions()));
    lines.extend([
        "set -a".to_owned(),
        format!("{API_KEY_VARIABLE}={PLACEHOLDER}"),
        format!("{URL_VARIABLE}={}", shell_word(origins[0])),
    ]);
    lines.extend(has_root.then(|| format!("{ROOT_VARIABLE}={FOLDER}/root.crt")));
    let hosts: Vec<String> = origins.iter().map(|origin| shell_word(host_of(origin))).collect();
    lines.push(format!("no_proxy={},${{no_proxy:-$NO_PROXY}}; NO_PROXY=$no_proxy", hosts.join(",")));
    if origins.len() > 1 {
        lines.extend(probe_lines(origins, has_root));
    }

    lines.push("case $1 in".to_owned());
    let mut cases = vec![format!("'') echo {} ;;", shell_word(&usage(CHOSEN_URL, target)))];
    cases.push("pomona | */pomona) exec \"$@\" ;;".to_owned());
    if let Some(target) = target {
        let target = Target { origin: CHOSEN_URL.to_owned(), model: target.model.clone(), ..*target };
        cases.extend(Tool::ALL.into_iter().flat_map(|tool| agent_case(tool, &target, has_root)));
    }
    lines.extend(cases.iter().map(|line| line.replace(CHOSEN_URL, &format!("'\"${URL_VARIABLE}\"'"))));

    lines.extend([
        "*)".to_owned(),
        format!("  OPENAI_BASE_URL=${URL_VARIABLE}/v1 OPENAI_API_BASE=${URL_VARIABLE}/v1"),
        format!("  OPENAI_API_KEY=${API_KEY_VARIABLE} ANTHROPIC_API_KEY=${API_KEY_VARIABLE}"),
        format!("  ANTHROPIC_BASE_URL=${URL_VARIABLE}; unset ANTHROPIC_AUTH_TOKEN"),
        // With a key in OPENAI_API_KEY, OpenAI's Agents SDK would upload it with each prompt.
        "  OPENAI_AGENTS_DISABLE_TRACING=${OPENAI_AGENTS_DISABLE_TRACING:-1}".to_owned(),
    ]);
    let trust = ROOT_VARIABLES.map(|name| format!("  {}", with_root(name)));
    lines.extend(trust.into_iter().filter(|_| has_root));
    lines.extend(["  exec \"$@\" ;;", "esac"].map(str::to_owned));
    lines
}

/// Defines `roots FILE`, which prints the path of a file with the root and the user's own authorities, or of the root
/// alone. Commands may start at the same time, so each set has its own file, which appears in one step.
fn roots_function() -> [String; 5] {
    [
        "roots() (".to_owned(),
        format!("  umask 077; root=${ROOT_VARIABLE}"),
        r#"  [ -f "$1" ] && [ -r "$1" ] && both=${root%.crt}-$(cksum <"$1" | tr ' ' -).crt &&"#.to_owned(),
        r#"  cat -- "$root" "$1" >"$both.$$" && mv -f "$both.$$" "$both" && root=$both; printf %s "$root""#
            .to_owned(),
        ")".to_owned(),
    ]
}

/// The assignment that adds the root to the authorities that a variable names.
fn with_root(variable: &str) -> String {
    format!("{variable}=$(roots \"${variable}\")")
}

/// Takes the first endpoint that answers, or else keeps the first. The probe has no key, so a coordinator that serves
/// answers 401, and a removed one 503. curl's `-q` skips the user's own options.
fn probe_lines(origins: &[&str], has_root: bool) -> Vec<String> {
    let words: Vec<String> = origins.iter().map(|origin| shell_word(origin)).collect();
    let trust = if has_root { format!(" --cacert \"${ROOT_VARIABLE}\"") } else { String::new() };
    let probe = format!(
        "curl -q -gs -m {PROBE_TIMEOUT_S}{trust} -o /dev/null -w '%{{http_code}}' \"$pomona_url/v1/models\""
    );

    vec![
        format!("for pomona_url in {}; do", words.join(" ")),
        format!("  [ \"$({probe} 2>/dev/null)\" = 401 ] && {URL_VARIABLE}=$pomona_url && break"),
        "done; unset pomona_url".to_owned(),
    ]
}

/// The settings of `pomona launch`. An agent's own variable for the root leaves the usual roots to its commands.
fn agent_case(tool: Tool, target: &Target, has_root: bool) -> Vec<String> {
    let (program, invocation) = (tool.program(), tool.default_invocation(target));
    let mut lines = vec![format!("{program} | */{program})")];
    // Before OPENCODE_DB names the copy.
    lines.extend((tool == Tool::OpenCode).then(|| r#"  opencode_database "$1" || exit"#.to_owned()));
    if !invocation.unset.is_empty() {
        lines.push(format!("  unset {}", invocation.unset.join(" ")));
    }
    let mut settings = invocation.assignments();
    if invocation.key_variable != API_KEY_VARIABLE {
        settings.push(format!("{}=${API_KEY_VARIABLE}", invocation.key_variable));
    }
    settings.extend(has_root.then(|| with_root(tool.root_variable())));
    lines.extend((!settings.is_empty()).then(|| format!("  {}", settings.join(" "))));

    let advice = tool.resume_advice(&format!("{FOLDER}/run {program}"));
    lines.push(format!("  [ -t 2 ] && echo {} >&2", shell_word(&advice)));
    lines.push("  program=$1; shift".to_owned());
    let adapting = [tool.argument_lines(target), tool.folder_lines(&format!("{FOLDER}/{program}"))].concat();
    lines.extend(adapting.iter().map(|line| format!("  {line}")));
    lines.push(format!("  exec \"$program\"{} \"$@\" ;;", invocation.shell_arguments()));
    lines
}

fn usage(origin: &str, target: Option<&Target>) -> String {
    let sdk = "a program that uses the SDK of OpenAI or Anthropic";
    let commands = match target {
        Some(target) => {
            format!("claude, codex, opencode, pomona chat, or {sdk}. The model is {}", target.model)
        }
        None => format!("pomona chat, or {sdk}"),
    };
    format!("To use {origin}, put {FOLDER}/run before {commands}.")
}

#[cfg(test)]
mod tests;
