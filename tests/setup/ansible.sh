#!/usr/bin/env bash
# Installs Ansible and ansible-lint into a virtual environment below target/, and prints the directory of their binaries.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
# shellcheck source-path=SCRIPTDIR
. ./lib.sh

lint=26.10.1
environment=$(cd ../.. && pwd)/target/ansible
if [ "$(cat "$environment/complete" 2>/dev/null)" != "ansible-lint $lint" ]; then
    say "installing ansible-lint $lint and Ansible"
    rm -rf "$environment"
    mkdir -p "$(dirname "$environment")"
    python3 -c 'import ensurepip' 2>/dev/null || ./packages.sh python3-venv
    logged 'create a Python environment' python3 -m venv "$environment"
    "$environment/bin/pip" --quiet install "ansible-lint==$lint" >&2
    echo "ansible-lint $lint" >"$environment/complete"
fi
echo "$environment/bin"
