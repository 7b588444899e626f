#!/bin/sh
# Installs or updates Pomona without root. Nothing runs before the last line, so a cut copy of this script does nothing.
set -eu

# `cargo xtask dist --url` fills this in.
from=''
git_url=''
prefix="${HOME:-}/.local"
oldest_macos=14.0

usage() {
    cat <<'END'
usage: sh install.sh [--from URL_OR_FOLDER | --git URL | --uninstall] [--prefix FOLDER]

  --from       where the archive and its checksum are
  --git        build from this repository; needs git and Rust
  --uninstall  stop Pomona, take a node out of its cluster, and remove the services, the programs, the disk cache
               and batch data; models and state stay
  --prefix     where to install (~/.local)
END
}

fail() {
    printf 'error: %s\n' "$1" >&2
    exit 1
}

absolute() {
    case "$1" in
        /* | *://*) printf '%s\n' "$1" ;;
        .) printf '%s\n' "$PWD" ;;
        *) printf '%s\n' "$PWD/$1" ;;
    esac
}

# Whether the first version is the second or a later one, by major and minor number.
reaches() {
    [ "${1%%.*}" -gt "${2%%.*}" ] || { [ "${1%%.*}" -eq "${2%%.*}" ] && [ "$(minor "$1")" -ge "$(minor "$2")" ]; }
}

minor() {
    echo "$1.0" | cut -d . -f 2
}

# Sets `archive`, and on a Mac `macos`.
detect_platform() {
    macos=''
    case "$(uname -sm)" in
        'Linux x86_64') archive=pomona-linux-x86_64.tar.gz ;;
        'Linux aarch64') archive=pomona-linux-aarch64.tar.gz ;;
        'Darwin arm64')
            archive=pomona-macos-aarch64.tar.gz
            # In compatibility mode macOS reports itself as 10.16 or 16.0.
            macos=$(SYSTEM_VERSION_COMPAT=0 sw_vers -productVersion) ||
                fail 'sw_vers does not tell the version of macOS; put /usr/bin in PATH'
            reaches "$macos" "$oldest_macos" ||
                fail "Pomona needs macOS $oldest_macos or later, and this is $macos; run Software Update first"
            ;;
        Darwin*)
            # Under Rosetta, uname reports an Intel processor.
            [ "$(env PATH="$PATH:/usr/sbin" sysctl -n hw.optional.arm64 2>/dev/null)" != 1 ] ||
                fail "this shell runs under Rosetta; start the script with 'arch -arm64 sh' instead of 'sh'"
            fail 'this Mac has an Intel processor; install Pomona on one with Apple silicon, and use its API from here'
            ;;
        *) fail "Pomona runs on Apple silicon and on Linux (x86-64, Arm), not on $(uname -sm)" ;;
    esac
}

build() {
    command -v cargo >/dev/null || fail 'building needs Rust, and cargo is not in PATH; see https://rustup.rs'
    if [ -n "$macos" ]; then
        # Without the tools, git is a stub that opens a dialog.
        xcode-select -p >/dev/null 2>&1 || fail "building needs Apple's Command Line Tools; run xcode-select --install"
    fi
    command -v git >/dev/null || fail 'building needs git; install it, or give --from the dist folder of another machine'
    git clone --quiet -- "$git_url" "$work/source" ||
        fail "cannot clone $git_url, so nothing was changed; check the address and the network"
    (cd "$work/source" && CARGO_TARGET_DIR="$work/source/target" cargo xtask dist) ||
        fail 'the build failed; nothing was changed'
    from="$work/source/target/dist"
}

transfer() {
    curl -fsSL --connect-timeout 30 --speed-time 60 --speed-limit "$2" --retry "$3" -o "$work/$1" -- "${from%/}/$1" \
        2>"$work/errors"
}

download() {
    status=0
    # A connection that crawls is replaced. Later ones may be as slow, since the link is the cause then.
    transfer "$1" 1024 0 || transfer "$1" 1 2 || status=$?
    case "$status" in
        0) return ;;
        22) advice='check the address after --from' ;;
        23) advice="free some space in $prefix" ;;
        127) advice='install curl, or give --from a folder with the archive and its checksum' ;;
        *) advice='check the network, or give --from a folder with the archive and its checksum' ;;
    esac
    [ "$status" = 23 ] || [ ! -s "$work/$1" ] || advice='the download broke off, so run this again'
    fail "cannot get $1 from $from ($(first_error)), and nothing was changed; $advice"
}

copy() {
    # tar passes the attribute on to every file, and macOS then kills programs that Apple has not notarised.
    if [ -n "$macos" ] && [ "$1" = "$archive" ] && xattr -p com.apple.quarantine "$from/$1" >/dev/null 2>&1; then
        fail "macOS has quarantined $1, as it does with files from a browser or AirDrop, and would block its programs; \
if you trust its source, run this again after: xattr -d com.apple.quarantine '$from/$1'"
    fi
    cp "$from/$1" "$work/$1" 2>"$work/errors" ||
        fail "cannot get $1 ($(first_error)), and nothing was changed; give --from the folder or address that has it"
}

fetch() {
    case "$from" in
        *://*) download "$1" ;;
        *) copy "$1" ;;
    esac
}

first_error() {
    sed '/^$/d' "$work/errors" | head -n 1
}

verify() {
    expected=$(cut -c 1-64 "$work/$1.sha256")
    if command -v sha256sum >/dev/null; then
        actual=$(sha256sum <"$work/$1" | cut -c 1-64)
    else
        actual=$(shasum -a 256 <"$work/$1" | cut -c 1-64)
    fi
    [ "$actual" = "$expected" ] ||
        fail "$1 does not match its checksum, and nothing was changed; it is cut or damaged, so get both files again"
}

# The archive has a build of MLX for each of several macOS versions. Links the newest that this Mac can load.
select_mlx() {
    [ -n "$macos" ] && [ -L "$1/mlx" ] || return 0
    best=''
    for folder in "$1"/mlx-*; do
        minimum=${folder##*-}
        if reaches "$macos" "$minimum" && reaches "$minimum" "${best:-0}"; then
            best=$minimum
        fi
    done
    [ -n "$best" ] ||
        fail "this archive needs macOS $minimum, and this is $macos; run Software Update, or build here with --git"
    rm "$1/mlx"
    ln -s "mlx-$best" "$1/mlx"
    for folder in "$1"/mlx-*; do
        [ "$folder" = "$1/mlx-$best" ] || rm -rf "$folder"
    done
    echo "Using MLX for macOS $best and later."
}

# Puts the files and folders on standard input on the disk. $1 is a program, which may not run yet.
flush() {
    tr '\n' '\0' | xargs -0 "$1" update --sync >/dev/null 2>&1 || sync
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
    yes=''
    [ -t 0 ] || yes=--yes
    "$programs/pomona" uninstall --prefix "$prefix" ${yes:+"$yes"}
}

install_tree() {
    new="$1/libexec/pomona"
    select_mlx "$new"
    { "$new/pomona-engine" info >/dev/null && version=$("$new/pomona" --version); } 2>"$work/errors" ||
        fail "these programs do not run on this system ($(first_error)), and nothing was changed; --git builds them here"
    before=$("$programs/pomona" --version 2>/dev/null) || before=''
    (cd "$1" && find bin share ! -type d) >"$new/installed.txt"
    while IFS= read -r file; do
        { mkdir -p "$prefix/${file%/*}" && [ -w "$prefix/${file%/*}" ]; } ||
            fail "cannot write to $prefix/${file%/*}; choose another --prefix"
    done <"$new/installed.txt"

    find "$1" ! -type l | flush "$new/pomona" ||
        fail "cannot write the programs, and nothing was changed; check the disk of $prefix"

    # Only renames follow: running programs keep their files, and Ctrl-C leaves no half.
    trap '' HUP INT TERM
    [ ! -e "$programs" ] || mv "$programs" "$work/previous"
    mv "$new" "$programs"
    while IFS= read -r file; do
        mv -f "$1/$file" "$prefix/$file"
    done <"$programs/installed.txt"
    # The previous version goes only when the new names are on the disk too.
    { echo libexec && sed 's|/[^/]*$||' "$programs/installed.txt" && echo .; } | uniq |
        while IFS= read -r folder; do printf '%s\n' "$prefix/$folder"; done | flush "$programs/pomona"
    grep -svxFf "$programs/installed.txt" "$work/previous/installed.txt" | while IFS= read -r file; do
        rm -f "$prefix/$file"
    done

    echo "Installed $version as $prefix/bin/pomona, with manual pages and completions in $prefix/share."
    case ":$PATH:" in
        *":$prefix/bin:"*) ;;
        *) echo "Add $prefix/bin to your PATH." ;;
    esac
    if [ -n "$before" ]; then
        echo "It replaces $before. Restart Pomona where it runs."
    else
        case "${SHELL:-}" in
            */zsh)
                echo "For completions in zsh, add this to ~/.zshrc:"
                echo "  fpath=(\"$prefix/share/zsh/site-functions\" \$fpath); autoload -Uz compinit; compinit"
                ;;
        esac
        echo "Next: 'pomona up' starts a cluster, the line from 'pomona token create' joins one."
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
    prefix=$(absolute "$prefix")
    programs="$prefix/libexec/pomona"
    if [ "$action" = uninstall ]; then
        uninstall
        return
    fi

    detect_platform
    { mkdir -p "$prefix/libexec" && work=$(mktemp -d "$prefix/libexec/pomona-install.XXXXXX"); } ||
        fail "cannot write to $prefix; choose another --prefix"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    [ -z "$git_url" ] || build
    [ -n "$from" ] || from=$(dirname -- "$0")
    from=$(absolute "$from")
    echo "Getting $archive from $from"
    fetch "$archive.sha256"
    fetch "$archive"
    verify "$archive"
    tar --no-same-owner -xzf "$work/$archive" -C "$work" 2>"$work/errors" ||
        fail "cannot unpack $archive ($(first_error)), and nothing was changed; check the free space in $prefix"
    install_tree "$work/pomona"
}

{ main "$@"; }
