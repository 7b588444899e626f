#!/usr/bin/env bash
# Installs the coordinator as a launchd daemon, kills it, has it send on the LAN, and removes it.
# Meanwhile a rented node joins it as a second daemon, and makes its encrypted volume with the real hdiutil.
# usage: launchd.sh PROGRAM
set -euo pipefail

program=$1
label=dev.pomona.coordinator
state=${POMONA_STATE:-$HOME/.pomona}

# The state folder also has the cluster's keys, so only named files are kept.
mkdir -p target/findings
trap 'cp "$state/coordinator.log" target/findings/daemon-coordinator.log || true' EXIT

pid() {
    sudo launchctl print "system/$label" | awk '$1 == "pid" { print $3; exit }'
}

# Waits until a process other than the given one answers.
wait_for_successor() {
    for _ in $(seq 60); do
        current=$(pid) || true
        if [[ -n $current && $current != "$1" ]] && "$program" status; then
            return
        fi
        sleep 1
    done
    echo 'error: the daemon does not answer' >&2
    exit 1
}

# The daemon probes the runner's subnet. A denial is macOS's choice, so it only has to come with its remedy.
check_local_network() {
    "$program" listen
    "$program" doctor --json >target/findings/daemon-doctor.json || true
    cp "$state/network-check.json" target/findings/daemon-network.json
    "$program" listen --off
    row=$(jq -e '.[] | select(.what == "local network")' target/findings/daemon-doctor.json)
    echo "$row"
    if [[ $(jq -r .level <<<"$row") != ok ]]; then
        jq -e '.advice | contains("-array-add")' <<<"$row"
        echo '::warning::macOS denies the daemon the local network'
    fi
}

wait_for_volume() {
    for _ in $(seq 120); do
        if [[ $(stat -f %d "$1") != $(stat -f %d "$1/..") ]]; then
            return
        fi
        sleep 1
    done
    echo "error: no volume is mounted at $1" >&2
    exit 1
}

# The volume is detached as at a logout, and has to return with its content.
check_encrypted_volume() (
    token=$("$program" token create --role rented --name rented | grep -o 'pomona-join-[^ ]*' | sed -n 1p)
    export POMONA_STATE=$HOME/.pomona-rented POMONA_ENGINE=echo
    models=$POMONA_STATE/node/models
    trap 'cp "$POMONA_STATE/node.log" target/findings/daemon-rented.log || true
        "$program" node uninstall-service || true' EXIT

    "$program" join "$token" --coordinator 127.0.0.1:7712 --service --no-pull
    wait_for_volume "$models"
    # `hdiutil isencrypted` cannot open an image that is attached.
    hdiutil info | awk '
        $1 == "image-path" { is_ours = /\/\.pomona-rented\/node\/models\.sparsebundle$/ }
        is_ours && $1 == "image-encrypted" { is_encrypted = $NF == "true" }
        END { exit !is_encrypted }'
    touch "$models/.kept"

    hdiutil detach -force "$models"
    wait_for_volume "$models"
    test -e "$models/.kept"
)

max_files=$(sysctl -n kern.maxfiles)
"$program" coordinator install-service
plutil -lint "/Library/LaunchDaemons/$label.plist"
wait_for_successor none
sudo launchctl kill KILL "system/$label"
wait_for_successor "$current"
check_encrypted_volume
check_local_network
"$program" coordinator uninstall-service
test ! -e "/Library/LaunchDaemons/$label.plist"
test "$(sysctl -n kern.maxfiles)" = "$max_files"
