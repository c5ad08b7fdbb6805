#!/usr/bin/env bash
# Runs the slices of the long groups, which tests/slices lists. The make targets call it.
#
#   slices.sh rotating    the slice that the current commit selects
#   slices.sh all         everything that has not passed yet on these sources
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The arguments of make for each slice.
mapfile -t slices < <(awk '/^[a-z]/ { for (i = 1; i <= $2; i++) print "test-" $1 " SLICE=" i "/" $2 }' tests/slices)

run() {
    echo "== make $1"
    # shellcheck disable=SC2086
    "${MAKE:-make}" --no-print-directory $1
}

rotating() {
    local commit
    commit=$(git rev-parse HEAD)
    run "${slices[16#${commit:0:8} % ${#slices[@]}]}"
}

# The commit, and a digest of whatever differs from it.
sources() {
    git rev-parse HEAD
    { git diff --binary HEAD; git ls-files -z --others --exclude-standard | xargs -0 -r sha256sum; } | sha256sum | cut -c1-16
}

all() {
    local state record piece failed=()
    state=$(sources | paste -sd-)
    record=${PASSED:-target/test-all.passed}
    mkdir -p "$(dirname "$record")"
    touch "$record"
    for piece in test test-ci "${slices[@]}"; do
        if grep -qxF "$state $piece" "$record"; then
            echo "== make $piece has passed before"
        elif ! CI=true run "$piece"; then
            failed+=("$piece")
        elif [ "$(sources | paste -sd-)" = "$state" ]; then
            echo "$state $piece" >>"$record"
        else
            echo 'The sources have changed during the run.' >&2
            exit 1
        fi
    done
    [ ${#failed[@]} -eq 0 ] || { printf 'FAILED: make %s\n' "${failed[@]}"; exit 1; }
    echo "PASSED: every test, on $state"
}

# Ctrl-C ends the whole run, not only one piece.
trap 'exit 130' INT
case ${1:-} in
    rotating | all) "$1" ;;
    *) echo 'usage: slices.sh rotating|all' >&2; exit 2 ;;
esac
