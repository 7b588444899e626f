# shellcheck shell=sh
# Begins OpenCode's database for Pomona as a copy of the user's, which has the conversations of earlier launches. $1 is
# the program. Invitations carry these lines without the comments.
opencode_database() (
  umask 077
  folder=${XDG_DATA_HOME:-$HOME/.local/share}/opencode; own=$folder/pomona.db
  [ ! -e "$own" ] && { [ -n "$OPENCODE_DB" ] || ls "$folder"/opencode*.db >/dev/null 2>&1; } || exit 0
  mkdir -p "$folder" && work=$(mktemp -d "$own.XXXXXX") || exit
  trap 'rm -rf "$work"' EXIT; trap 'exit 1' HUP INT TERM
  # `cp` would miss what a running OpenCode has in its log. `ln` never replaces the copy of a launch beside this one.
  "$1" db "VACUUM INTO '$(printf %s "$work/copy" | sed "s/'/''/g")'" </dev/null >/dev/null &&
    ln "$work/copy" "$own" 2>/dev/null || [ -e "$own" ] ||
    { echo "error: cannot copy OpenCode's conversations. To begin without them, run: touch \"$own\"" >&2; exit 1; }
)
