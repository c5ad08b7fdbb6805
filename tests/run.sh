#!/usr/bin/env bash
# Runs the lints and tests of the workspace: as many test programs at once as there are processors, which whole fleets keep busy; after them, one
# by one, those that measure or load the whole machine. What a program printed is shown when it has ended, with how long it took.
# Fails when one of them did, and names all that did.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
cargo=${CARGO:-cargo}

# Properties are tried with the same cases each time; another number tries others.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

# By name of the program, or of the module of whole fleets.
alone='switchover group_load'
# Else these long ones would be left in the end, beside an idle processor.
early='side pgleap_coordinator'

# Which tests of tests/thirds run.
commit=$(git rev-parse --short=7 HEAD 2>/dev/null || echo 0)
third=${THIRD:-$((16#$commit % 3 + 1))}
case $third in
    1 | 2 | 3 | all) ;;
    *) echo "THIRD is 1, 2, 3 or all, not '$third'" >&2; exit 2 ;;
esac

results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT

# One program, in the directory of its package, where cargo runs it too. Of a program with many fleets, the tests of one module.
one() {
    local package=$1 name=$2 program=$3 tests=$4 results=$5
    local label out began=$SECONDS state=ok
    label="$(basename "$package") $name"
    echo "---- $label"
    out=$(mktemp "$results/out.XXXXXX")
    # shellcheck disable=SC2086 # names of tests have no blanks
    (cd "$package" && exec "$program" $tests) >"$out" 2>&1 </dev/null || {
        state=FAILED
        echo "$label" >>"$results/failed"
        # Told once more in the end, where it is found among the output of all others.
        { echo "$label:"; grep -aE -A 12 'panicked at|^Error: |takes too long' "$out" | head -n 60; } >"$results/why.${label// /.}"
    }
    {
        flock 9
        printf '==== %s: %s, %d s\n' "$label" "$state" $((SECONDS - began))
        cat "$out"
        printf '\n'
    } 9>"$results/lock"
    grep '^SKIPPED' "$out" >>"$results/skipped" || true
    rm -f "$out"
}
export -f one

# Passes on the names of tests, without those of the other thirds. Fails when a line of tests/thirds fits no test.
without_other_thirds() {
    awk -v third="$third" '
        NR == FNR { if (/^[123] /) of[$2] = $1; next }
        { runs = 1; for (begin in of) if (index($0, begin) == 1) { fits[begin]; runs = third == "all" || of[begin] == third } }
        runs
        END { for (begin in of) if (!(begin in fits)) { print "tests/thirds: no test begins with " begin >"/dev/stderr"; exit 1 } }
    ' tests/thirds -
}

programs=$results/programs
$cargo test --workspace --no-run --message-format=json-render-diagnostics |
    jq -r 'select(.reason == "compiler-artifact" and .profile.test and .executable)
        | [(.manifest_path | rtrimstr("/Cargo.toml")), .target.name, .executable] | @tsv' |
    while IFS=$'\t' read -r package name program; do
        if [ "$name" != fleets ]; then
            printf '%s\t%s\t%s\t\n' "$package" "$name" "$program"
            continue
        fi
        # Their filter takes parts of names, so that all tests of a module are named.
        "$program" --list --format terse | sed -n 's/: test$//p' | without_other_thirds | awk -F :: -v head="$package" -v program="$program" '
            { tests[$1] = tests[$1] " " $0 }
            END { for (name in tests) printf "%s\t%s\t%s\t--exact%s\n", head, name, program, tests[name] }'
    done |
    # Those of whole fleets first: they are the long ones.
    sort -t $'\t' -k 1,1r -k 2,2 >"$programs"
[ -s "$programs" ] || { echo 'no test programs were built' >&2; exit 1; }

these() { awk -F '\t' -v names="$1" '(" " names " ") ~ (" " $2 " ")' "$programs"; }
others() { awk -F '\t' -v names="$1" '(" " names " ") !~ (" " $2 " ")' "$programs"; }
run() { tr '\t\n' '\0\0' | xargs -0 -r -n 4 -P "$1" bash -c 'one "$1" "$2" "$3" "$4" "$0"' "$results"; }
# The lints get the time in which fleets wait.
nice -n 19 $cargo clippy --quiet --jobs 1 --workspace --all-targets -- -D warnings >"$results/why.clippy" 2>&1 &
lints=$!
{ these "$early"; others "$early $alone"; } | run "$(nproc)"
if wait $lints; then echo '==== clippy: ok'; else echo clippy >>"$results/failed"; fi
these "$alone" | run 1
$cargo test --workspace --doc || echo 'the examples in the documentation' >>"$results/failed"

# Programs write it past the capture of what their tests print: what was left out on this machine is told.
grep -hs '^SKIPPED' "$results"/skipped || true
[ "$third" = all ] || echo "SKIPPED: of tests/thirds, all but THIRD=$third; make test THIRD=all runs them"

if [ -s "$results/failed" ]; then
    cat "$results"/why.* 2>/dev/null || true
    echo 'FAILED:'
    sort "$results/failed"
    exit 1
fi
