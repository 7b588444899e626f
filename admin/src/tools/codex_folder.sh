# shellcheck shell=sh
# Prepares the folder $1 as Codex's, so that a plain `codex` finds none of its conversations, and prints the value of
# `hooks.state`. Invitations carry these lines without the comments.
codex_folder() (
  set -e; umask 077
  own=$1 users=${CODEX_HOME:-$HOME/.codex}
  mkdir -p "$own" "$users"
  own=$(CDPATH='' cd "$own" && pwd -P) users=$(CDPATH='' cd "$users" && pwd -P)
  [ "$users" != "$own" ] || { echo '{}'; exit; }
  # What a launched Codex adds to these folders has to be the user's too.
  cd "$users"; mkdir -p mcp-oauth-locks plugins rules skills
  {
    printf '%s\n' config.toml hooks.json .env agents hooks mcp-oauth-locks plugins prompts rules skills themes *.toml *.md
    # Codex looks in its folder for the files that a setting names by a relative path.
    cat ./*.toml 2>/dev/null | sed -nE "s,^[^#]*_(file|json) *= *[\"'](\./)?([^\"'/~.][^\"'/]*).*,\3,p"
  } | while IFS= read -r name; do
    file=$users/$name link=$own/$name
    [ -e "$file" ] || [ "$name" = config.toml ] || continue
    if [ -L "$link" ] || [ ! -e "$link" ]; then ln -sfn "$file" "$link" 2>/dev/null || [ -L "$link" ]; fi
  done
  # Through a symbolic link, Codex would renew the login of an MCP server, and then refuse to save it.
  (set -C; echo '{}' >.credentials.json) 2>/dev/null || :
  ln -fL .credentials.json "$own" 2>/dev/null || :
  # Earlier launches' conversations are copied, and Codex indexes them anew. It would continue any other at that one's own
  # provider. `sessions` is last, since it marks the end.
  if [ ! -d "$own/sessions" ]; then
    copy=$(mktemp -d "$own/copy.XXXXXX")
    {
      printf '%s\n' session_index.jsonl history.jsonl
      find -L archived_sessions sessions -type f -exec awk '/"model_provider":"pomona-launch"/ { print FILENAME } { nextfile }' {} + 2>/dev/null || :
    } | while IFS= read -r name; do
      [ -e "$name" ] || continue
      mkdir -p "$(dirname "$copy/$name")"; cp -p "$name" "$copy/$name"
    done
    for name in session_index.jsonl history.jsonl archived_sessions sessions; do
      [ ! -e "$copy/$name" ] || [ -d "$own/sessions" ] || mv -n "$copy/$name" "$own" 2>/dev/null || [ -e "$own/$name" ]
    done
    rm -rf "$copy"; mkdir -p "$own/sessions"
  fi
  # Codex keeps its trust in a hook under the path of the hook's file, and would not run it from this folder.
  cat config.toml pomona-launch.config.toml 2>/dev/null | own=$own users=$users awk '
    BEGIN { head = "[hooks.state.\""; users = head ENVIRON["users"] "/"; own = head ENVIRON["own"] "/" }
    { sub(/^[ \t]+/, "") }
    /^\[/ { key = ""; sub(/"\].*/, "\"") }
    index($0, own) == 1 { known[substr($0, length(own) + 1)] }
    index($0, users) == 1 { key = substr($0, length(users) + 1) }
    key != "" && match($0, /^trusted_hash[ \t]*=[ \t]*"[^"]*"/) { state[key] = substr($0, 1, RLENGTH) }
    key != "" && /^enabled[ \t]*=[ \t]*false/ { disabled[key] }
    END {
      for (key in known) delete state[key]
      for (key in disabled) state[key] = "enabled = false"
      printf "{"; for (key in state) printf "%s\"%s/%s={%s}", (n++ ? "," : ""), ENVIRON["own"], key, state[key]; print "}"
    }'
)
