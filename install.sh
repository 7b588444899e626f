#!/bin/sh
# Installs or updates Pomona without root. Nothing runs before the last line, so a cut copy of this script does nothing.
set -eu

# `cargo xtask dist --url` fills this in.
from=''
git_url=''
prefix="${HOME:-}/.local"

usage() {
    cat <<'END'
usage: sh install.sh [--from URL_OR_FOLDER | --git URL | --uninstall] [--prefix FOLDER]

  --from       where the archive and its checksum are
  --git        build from this repository; needs git and Rust
  --uninstall  remove the programs; models and state stay
  --prefix     where to install (~/.local)
END
}

fail() {
    printf 'error: %s\n' "$1" >&2
    exit 1
}

archive_name() {
    case "$(uname -sm)" in
        'Darwin arm64') echo pomona-macos-aarch64.tar.gz ;;
        'Linux x86_64') echo pomona-linux-x86_64.tar.gz ;;
        'Linux aarch64') echo pomona-linux-aarch64.tar.gz ;;
        *) fail "Pomona runs on Apple silicon and on Linux (x86-64, Arm), not on $(uname -sm)" ;;
    esac
}

build() {
    command -v cargo >/dev/null || fail 'building needs Rust, and cargo is not in PATH'
    git clone --quiet -- "$git_url" "$work/source" || fail "cannot clone $git_url"
    (cd "$work/source" && CARGO_TARGET_DIR="$work/source/target" cargo xtask dist) ||
        fail 'the build failed; nothing was changed'
    from="$work/source/target/dist"
}

fetch() {
    case "$from" in
        *://*) curl -fsSL --retry 2 --connect-timeout 30 --speed-time 60 -o "$work/$1" -- "${from%/}/$1" ;;
        *) cp -- "$from/$1" "$work/$1" ;;
    esac || fail "cannot get $1 from $from; nothing was changed (see --help)"
}

verify() {
    expected=$(cut -c 1-64 "$work/$1.sha256")
    if command -v sha256sum >/dev/null; then
        actual=$(sha256sum <"$work/$1" | cut -c 1-64)
    else
        actual=$(shasum -a 256 <"$work/$1" | cut -c 1-64)
    fi
    [ "$actual" = "$expected" ] || fail "$1 does not match its checksum; nothing was changed"
}

# Removes the files outside the programs' folder that the last installation listed.
remove_listed() {
    [ -f "$programs/installed.txt" ] || return 0
    while IFS= read -r file; do
        rm -f "$prefix/$file"
    done <"$programs/installed.txt"
}

uninstall() {
    [ -f "$programs/installed.txt" ] || fail "this script has installed nothing in $prefix"
    remove_listed
    rm -rf "$programs" "$prefix/share/doc/pomona"
    echo "Removed Pomona from $prefix. Models and state stay in ${POMONA_STATE:-~/.pomona}."
}

install_tree() {
    new="$1/libexec/pomona"
    { "$new/pomona-engine" info >/dev/null && version=$("$new/pomona" --version); } ||
        fail 'these programs do not run on this system; nothing was changed (--git builds them here)'
    before=$("$programs/pomona" --version 2>/dev/null) || before=''
    (cd "$1" && find bin share ! -type d) >"$new/installed.txt"
    while IFS= read -r file; do
        { mkdir -p "$prefix/${file%/*}" && [ -w "$prefix/${file%/*}" ]; } ||
            fail "cannot write to $prefix/${file%/*}; choose another --prefix"
    done <"$new/installed.txt"

    # Only renames follow: running programs keep their files, and Ctrl-C leaves no half.
    trap '' HUP INT TERM
    remove_listed
    [ ! -e "$programs" ] || mv "$programs" "$work/previous"
    mv "$new" "$programs"
    while IFS= read -r file; do
        mv -f "$1/$file" "$prefix/$file"
    done <"$programs/installed.txt"

    echo "Installed $version as $prefix/bin/pomona, with manual pages and completions in $prefix/share."
    case ":$PATH:" in
        *":$prefix/bin:"*) ;;
        *) echo "Add $prefix/bin to your PATH." ;;
    esac
    if [ -n "$before" ]; then
        echo "It replaces $before. Restart Pomona where it runs."
    else
        echo "Next: 'pomona up' starts a cluster, 'pomona join' joins one."
    fi
}

main() {
    action=install
    while [ $# -gt 0 ]; do
        case "$1" in
            --from | --git | --prefix) [ -n "${2:-}" ] || fail "$1 needs a value" ;;
        esac
        case "$1" in
            --from) from=$2 && shift ;;
            --git) git_url=$2 && shift ;;
            --prefix) prefix=$2 && shift ;;
            --uninstall) action=uninstall ;;
            -h | --help) usage && return ;;
            *) fail "unknown option $1 (see --help)" ;;
        esac
        shift
    done
    case "$prefix" in
        /*) ;;
        *) prefix="$PWD/$prefix" ;;
    esac
    programs="$prefix/libexec/pomona"
    if [ "$action" = uninstall ]; then
        uninstall
        return
    fi

    archive=$(archive_name)
    { mkdir -p "$prefix/libexec" && work=$(mktemp -d "$prefix/libexec/pomona-install.XXXXXX"); } ||
        fail "cannot write to $prefix; choose another --prefix"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    [ -z "$git_url" ] || build
    [ -n "$from" ] || from=$(dirname -- "$0")
    echo "Getting $archive from $from"
    fetch "$archive.sha256"
    fetch "$archive"
    verify "$archive"
    tar --no-same-owner -xzf "$work/$archive" -C "$work"
    install_tree "$work/pomona"
}

{ main "$@"; }
