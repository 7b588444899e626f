# shellcheck shell=sh
# The steps of `pomona node add` on the other machine: sh -c SCRIPT sh STEP FOLDER [ARGUMENTS].
# FOLDER is the name of this run's temporary folder in the home folder.
set -eu
cd "$HOME"
step=$1
work="$HOME/${2:?}"
shift 2
state=${POMONA_STATE:-$HOME/.pomona}
prefix="$HOME/.local"
# A test sees only what lies below its own folder.
root=${POMONA_TEST_ROOT:-}
unpacked="$work/pomona/libexec/pomona/pomona"

# The prefix tells facts from what a login script prints.
fact() {
    printf '\npomona:%s=%s\n' "$1" "$2"
}

content() {
    cat "$1" 2>/dev/null || true
}

# The PATH of an SSH command usually lacks these folders.
installed() {
    for program in "$prefix/bin/pomona" "$(command -v pomona || true)" /usr/local/bin/pomona /opt/homebrew/bin/pomona; do
        case "$program" in "$root"*) ;; *) continue ;; esac
        if [ -x "$program" ]; then
            printf '%s\n' "$program"
            return
        fi
    done
}

has_service() {
    [ -e "$root/Library/LaunchDaemons/dev.pomona.$1.plist" ] || systemctl cat "pomona-$1.service" >/dev/null 2>&1
}

sudo_access() {
    if [ "$(id -u)" = 0 ]; then
        echo free
    elif ! command -v sudo >/dev/null; then
        echo missing
    elif sudo -n true 2>/dev/null; then
        echo free
    else
        echo password
    fi
}

probe() {
    fact system "$(uname -sm)"
    if [ "$(uname -s)" = Darwin ]; then
        fact macos "$(SYSTEM_VERSION_COMPAT=0 sw_vers -productVersion)"
        fact manager "$(command -v launchctl || true)"
    else
        fact manager "$(command -v systemctl || true)"
    fi
    fact free_kib "$(df -Pk . | awk 'NR == 2 { for (i = 2; i <= NF; i++) if ($i ~ /%$/) { print $(i - 1); exit } }')"
    fact sudo "$(sudo_access)"
    fact program "$(installed)"
    ! has_service node || fact node_service yes
    ! has_service coordinator || fact coordinator_service yes
    [ ! -e "$prefix/libexec/pomona" ] || fact programs yes
    [ ! -e "$prefix" ] || fact prefix yes
    [ ! -e "$state" ] || fact state yes
    fact node "$(content "$state/node/membership/node")"
    if [ -e "$state/cluster/ca.key" ]; then
        fact coordinator yes
        fact cluster "$(content "$state/cluster/cluster")"
        [ -e "$state/node/membership" ] || fact node "$(content "$state/node/id")"
    else
        fact cluster "$(content "$state/node/membership/cluster")"
        if cmp -s "$state/node/unfinished-add" "$state/node/membership/node"; then
            version=$("$(installed)" --version 2>/dev/null || true)
            fact unfinished "${version#pomona }"
        fi
    fi
}

# Arguments: the archive's name and its SHA-256. The archive is on standard input.
receive() {
    # Runs that lost their connection could not remove theirs.
    find . -maxdepth 1 -type d -name '.pomona-add.*' -mtime +1 -exec rm -rf {} + 2>/dev/null || true
    mkdir -m 700 "$work"
    trap 'rm -rf "$work"' EXIT
    cat >"$work/$1"
    if command -v sha256sum >/dev/null; then
        actual=$(sha256sum <"$work/$1" | cut -c 1-64)
    else
        actual=$(shasum -a 256 <"$work/$1" | cut -c 1-64)
    fi
    if [ "$actual" != "$2" ]; then
        echo 'error: the copy does not match its checksum' >&2
        exit 1
    fi
    printf '%s  %s\n' "$2" "$1" >"$work/$1.sha256"
    trap - EXIT
}

unpack() {
    tar --no-same-owner -xzf "$work/$1" -C "$work"
    version=$("$unpacked" --version)
    fact version "${version#pomona }"
}

join() {
    "$unpacked" join - --no-pull "$@"
    fact node "$(content "$state/node/membership/node")"
}

# install.sh is on standard input.
install_programs() {
    sh -s -- --from "$work" --prefix "$prefix"
}

start() {
    "$(installed)" up --service >/dev/null
}

update() {
    "$unpacked" update "$work/$1" --yes
}

log() {
    fact log "$("$unpacked" logs --lines 1 2>/dev/null | grep -v '^-- ' | tail -n 1)"
}

network() {
    fact network "$(content "$state/network-check.json")"
}

# The mark names the node, so it does not count for a later membership.
postpone() {
    cp "$state/node/membership/node" "$state/node/unfinished-add"
}

finish() {
    rm -f "$state/node/unfinished-add"
}

# A step outlives an SSH client that was interrupted.
settle() {
    waited=0
    while [ -e "$work/busy" ] && [ "$waited" -lt 60 ]; do
        sleep 1
        waited=$((waited + 1))
    done
    fact node "$(content "$state/node/id")"
}

# Arguments: what this run has made, of membership, programs, prefix and state, in that order.
undo() {
    for made in "$@"; do
        case "$made" in
            membership) [ ! -e "$state/node/membership" ] || "$unpacked" leave --force --yes >/dev/null ;;
            programs)
                content "$prefix/libexec/pomona/installed.txt" | while IFS= read -r file; do
                    rm -f "$prefix/$file"
                done
                rm -rf "$prefix/libexec/pomona"
                ;;
            prefix) find "$prefix" -depth -type d -exec rmdir {} \; 2>/dev/null || true ;;
            state) rm -rf "$state" ;;
        esac
    done
}

case "$step" in
    probe | log | network | postpone | finish | settle | undo | receive) "$step" "$@" ;;
    unpack | join | install_programs | start | update)
        : >"$work/busy"
        trap 'rm -f "$work/busy"' EXIT
        trap 'exit 1' HUP INT PIPE TERM
        "$step" "$@"
        ;;
    clean) rm -rf "$work" ;;
    *) exit 64 ;;
esac
