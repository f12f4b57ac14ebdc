#!/bin/sh
# Prints the newest supported Python: $NEWEST_PYTHON, the one on the PATH, or one that micromamba fetches into .venv.
set -eu
version=3.14
prefix=$(cd "$(dirname "$0")/../.." && pwd)/.venv/python$version
locate='import sys; print(sys.executable)'

[ -z "${NEWEST_PYTHON:-}" ] || exec "$NEWEST_PYTHON" -c "$locate"
for python in "python$version" "$prefix/bin/python"; do
    "$python" -c "$locate" 2>/dev/null && exit
done
command -v micromamba >/dev/null || { echo "no Python $version: install it or micromamba, or set NEWEST_PYTHON" >&2; exit 1; }
micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$version" python-gil >&2
echo "$prefix/bin/python"
