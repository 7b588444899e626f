#!/bin/sh
# nextest starts every test through this script, which sets its priority and records its processor time for `cargo xtask test`.
# usage: run-test.sh PROGRAM ARGUMENTS...

# The libraries go by their bare names, since LD_PRELOAD cannot hold a path with a space.
if [ -n "${POMONA_TEST_PRELOAD:-}" ] && [ "${CARGO_PKG_NAME:-}" = pomona-engine ]; then
    set -- env LD_PRELOAD="$POMONA_TEST_PRELOAD" \
        LD_LIBRARY_PATH="${POMONA_TEST_PROGRAMS:?}${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}" "$@"
fi

# These crates' tests only compute, and give way to the timers of other tests' nodes and coordinators.
case ${CARGO_PKG_NAME:-} in
    pomona-engine | pomona-sim | pomona-sched | pomona-decide | pomona-text | pomona-grammar | pomona-image | pomona-store | pomona-fuzz)
        set -- nice -n "${POMONA_TEST_NICENESS:-0}" "$@"
        ;;
esac

[ -n "${POMONA_TEST_CORE_SECONDS:-}" ] || exec "$@"

"$@"
status=$?

# A file for each process id, so that tests which end together do not mix their lines.
{
    echo "$NEXTEST_BINARY_ID $NEXTEST_TEST_NAME"
    times
} >>"$POMONA_TEST_CORE_SECONDS/$$"
exit "$status"
