#!/usr/bin/env bash
# Runs one profile of .config/nextest.toml and prints a summary. The make targets call it after the set-up and the build.
#
#   nextest.sh PROFILE [ARGUMENT...]    further arguments go to `cargo nextest run`
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
profile=${1:?usage: nextest.sh PROFILE [ARGUMENT...]}
shift
nextest=$(sed -n 's/^PGLEAP_NEXTEST=//p' target/pg.env)
report=target/nextest/$profile/junit.xml
rm -f "$report"

# Most tests wait for servers more than they compute. A fleet counts as two threads.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc)))}
PGLEAP_SAVED_FLEETS=$(mktemp -d "${TMPDIR:-/var/tmp}/pgleap-saved-XXXXXX")
PGLEAP_TEMPLATES=$(mktemp -d /var/tmp/pgleap-templates-XXXXXX)
export PGLEAP_SAVED_FLEETS PGLEAP_TEMPLATES
trap 'rm -rf "$PGLEAP_SAVED_FLEETS" "$PGLEAP_TEMPLATES"' EXIT
# Root runs the servers as this user.
[ "$EUID" != 0 ] || chown pgleap-test "$PGLEAP_TEMPLATES"

status=0
"${nextest:?run make setup}" nextest run --run-ignored all --profile "$profile" "$@" || status=$?
[ ! -f "$report" ] || awk -v profile="$profile" -v status=$status -v report="$report" -f tests/summary.awk "$report"
exit $status
