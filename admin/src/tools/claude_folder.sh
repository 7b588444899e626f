# shellcheck shell=sh
# Prepares the folder $1 as Claude Code's, so that a plain `claude` finds none of its conversations. The other arguments
# are Claude Code's. Invitations carry these lines without the comments.
claude_folder() (
  set -e; umask 077
  own=$1 users=${CLAUDE_CONFIG_DIR:-$HOME/.claude}; shift
  [ "$users" != "$own" ] || exit 0
  # What a launched Claude Code adds to these folders and files has to be the user's too.
  mkdir -p "$own" "$users/agents" "$users/commands" "$users/plugins" "$users/skills"
  users=$(cd "$users" && pwd)
  # Through a link, plan mode would need permission for each plan, and a plain `claude` could read the tasks.
  for link in "$own/plans" "$own/tasks"; do [ ! -L "$link" ] || rm -f "$link"; done
  state=${CLAUDE_CONFIG_DIR:+$users}
  for file in "$users"/* "$users"/.[!.]* "$users/settings.json" "$users/CLAUDE.md" "${state:-$HOME}/.claude.json"; do
    link=$own/${file##*/}
    case ${file##*/} in projects | history.jsonl | sessions | plans | tasks | '.[!.]*') continue ;; esac
    if [ -L "$link" ] || [ ! -e "$link" ]; then [ "$(readlink "$link")" = "$file" ] || ln -sfn "$file" "$link"; fi
  done
  # Earlier conversations are copied, since a link would put their next turns into the user's files. With -c, macOS
  # needs no room for them.
  if [ ! -d "$own/projects" ] && [ -d "$users/projects" ]; then
    copy=$own/projects.$$
    cp -cpRH "$users/projects" "$copy" 2>/dev/null || { rm -rf "$copy"; cp -pRH "$users/projects" "$copy"; }
    if [ -d "$own/projects" ]; then rm -rf "$copy"; else mv "$copy" "$own/projects"; fi
  fi
  mkdir -p "$own/projects"
  for word; do for file in "$users"/projects/*/"${word#--resume=}".jsonl; do
    copy=$own/${file#"$users"/}
    if [ -f "$file" ] && [ ! -e "$copy" ]; then mkdir -p "${copy%/*}"; cp -p "$file" "$copy"; fi
  done; done
)
