#!/bin/sh
# Prints the path of a Python of the version $1, such as 3.14: the one on the PATH, or one that micromamba fetches into .venv.
set -eu
version=${1:?name a version of Python}
prefix=$(cd "$(dirname "$0")/../.." && pwd)/.venv/python$version

for python in "python$version" "$prefix/bin/python"; do
    "$python" -c 'import sys; print(sys.executable)' 2>/dev/null && exit
done
command -v micromamba >/dev/null || { echo "no Python $version: put python$version or micromamba on the PATH" >&2; exit 1; }
micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$version" python-gil >&2
echo "$prefix/bin/python"
