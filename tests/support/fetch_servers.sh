#!/usr/bin/env bash
# Put redis-server, valkey-server (7.2 and newer: WAITAOF), prometheus, promtool, chromium, nginx, openapi-python-client, tsc, oxlint,
# React and the conformance suite of Durable Streams into the environment given ($1, default .venv).
#
# The Makefile calls it. The packages are the distribution's own, fetched and checked by apt-get with lists of its own, and unpacked into
# $1/servers: no root is needed, nothing is installed or started, nothing outside $1 is changed. Programs already on the PATH are
# skipped. This never fails the set-up: an unavailable program is reported in one line, and again by the tests that need it.
set -u
venv=$(cd "${1:-.venv}" && pwd) || exit 0
home=$venv/servers

have() { [ -x "$venv/bin/$1" ] || command -v "$1" >/dev/null 2>&1; }

# Install the packages that are locked in the folder $1, beside this script, into the folder $2 of the environment.
npm_install() {
    mkdir -p "$venv/$2" && cp "$(dirname "$0")/$1"/package*.json "$venv/$2" &&
        (cd "$venv/$2" && timeout 600 npm ci --ignore-scripts --no-audit --no-fund >npm.log 2>&1)
}
npm_install durable_streams durable_streams ||
    echo "no conformance suite: see $venv/durable_streams/npm.log. Its tests will be skipped; \`make servers\` tries again" >&2
npm_install javascript javascript_checks ||
    echo "no tsc, oxlint and React: see $venv/javascript_checks/npm.log. \`make servers\` tries again" >&2

# The generator has an environment of its own, because it needs older versions of httpx and typer than the tests use.
generator=$venv/openapi_generator
[ -x "$generator/bin/openapi-python-client" ] || {
    "$venv/bin/python" -m venv --without-pip "$generator" &&
        timeout 600 "$venv/bin/python" -m pip --python "$generator/bin/python" install --quiet --disable-pip-version-check \
            --no-compile "openapi-python-client>=0.29.1,<0.30"
} || echo "no openapi-python-client. Tests that need it will be skipped; \`make servers\` tries again" >&2

wanted=()
for server in redis-server valkey-server prometheus promtool chromium nginx; do have "$server" || wanted+=("$server"); done
[ ${#wanted[@]} -gt 0 ] || exit 0

missing() {
    rm -rf "$home/apt"
    for server in "${wanted[@]}"; do
        have "$server" || echo "no $server: $1. Tests that need it will be skipped; \`make servers\` tries again" >&2
    done
    exit 0
}

command -v apt-get >/dev/null && command -v dpkg-deb >/dev/null || missing "this machine has no apt-get; install it by hand"

rm -rf "$home/apt"
mkdir -p "$home/apt/lists/partial" "$home/apt/archives/partial" "$home/apt/parts"
cp /etc/apt/sources.list.d/*.sources /etc/apt/sources.list.d/*.list "$home/apt/parts/" 2>/dev/null
cat /etc/apt/sources.list >"$home/apt/sources.list" 2>/dev/null || : >"$home/apt/sources.list"
options=(
    -qq -o "Dir::Etc::sourcelist=$home/apt/sources.list" -o "Dir::Etc::sourceparts=$home/apt/parts"
    -o "Dir::State::lists=$home/apt/lists" -o "Dir::Cache=$home/apt" -o "Dir::Log=$home/apt"
    -o Debug::NoLocking=1 -o Acquire::Languages=none -o APT::Sandbox::User= -o Acquire::http::Timeout=20 -o Acquire::Retries=1
)
update() { timeout 120 apt-get "${options[@]}" update >"$home/apt/update.log" 2>&1; }
offered() { apt-cache "${options[@]}" madison "$1" 2>/dev/null | grep -q .; }
wrap() {
    local program libraries folder=bin version=--version
    [ "$1" != nginx ] || { folder=sbin; version=-v; }
    program=$(compgen -G "$home/*/usr/$folder/$1" | head -1)
    [ -n "$program" ] || return 1
    libraries=$(find "${program%/usr/$folder/*}" -name '*.so*' -printf '%h\n' | sort -u | paste -sd:)
    [ "$1" != chromium ] || program=${program%/bin/*}/lib/chromium/chromium  # its launcher script hard-codes /usr
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$libraries" "$program" >"$venv/bin/$1"
    chmod +x "$venv/bin/$1"
    "$venv/bin/$1" "$version" >/dev/null 2>&1 || { rm -f "$venv/bin/$1"; return 1; }
}

update || missing "apt-get could not read its sources"
. /etc/os-release
if [ "${ID:-}" = debian ] && [ -n "${VERSION_CODENAME:-}" ] && ! offered valkey-server; then
    mirror=$(apt-get "${options[@]}" indextargets --format '$(REPO_URI)' "Codename: $VERSION_CODENAME" | head -1)
    [ -z "$mirror" ] || echo "deb $mirror $VERSION_CODENAME-backports main" >>"$home/apt/sources.list"
    update || true  # without backports there is no Valkey, but still a Redis
fi

for server in "${wanted[@]}"; do
    wrap "$server" && continue  # already unpacked with another package
    offered "$server" || continue
    timeout 600 apt-get "${options[@]}" -y --no-install-recommends --download-only install "$server" \
        >"$home/apt/install.log" 2>&1 || continue
    mkdir -p "$home/$server"
    for package in "$home"/apt/archives/*.deb; do dpkg-deb -x "$package" "$home/$server"; done
    rm -f "$home"/apt/archives/*.deb
    wrap "$server"
done
missing "apt-get cannot have it from this machine's sources"
