#!/usr/bin/env bash
# Check the types of the JavaScript client and the chat page, and lint them and the client's tests.
# $1 is the environment (default .venv), into which fetch_servers.sh has put the tools.
set -eu
venv=$(cd "${1:-.venv}" && pwd)
tools=$venv/javascript_checks/node_modules/.bin
[ -x "$tools/tsc" ] || { echo "no tsc: see $venv/javascript_checks/npm.log, and run \`make servers\`" >&2; exit 1; }
cd "$(dirname "$0")/../.."
status=0
"$tools/tsc" --project tests/support/javascript/tsconfig.json || status=1
"$tools/oxlint" --config tests/support/javascript/oxlint.json --deny-warnings --format unix \
    gateway/javascript gateway/page tests/unit/gateway/javascript tests/*/javascript || status=1
exit $status
