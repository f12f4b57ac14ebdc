#!/bin/sh
# Runs tests in fresh environments with other versions of the dependencies than .venv has. `make versions` runs all.
# Usage: check_versions.sh [lowest] [lowest-extras] [lowest-tables] [newest]
# A test joins a run with the marker `environments`.
set -eu
cd "$(dirname "$0")/../.."
uv=.venv/bin/uv
export UV_PYTHON_DOWNLOADS=never OPENAI_AGENTS_DISABLE_TRACING=1
# uv installs no bytecode. If Python may not write any either, each actor compiles Ray again, and a start can time out.
unset PYTHONDONTWRITEBYTECODE

create() {
    environment=.venv/versions/$name
    echo "== $name"
    $uv venv --quiet --clear --python .venv/bin/python "$environment"
}

# An environment lacks the packages that most test files import, so pytest gets only the files that have the marker.
run_tests() { # REPORT MARKED_AS OPTIONS...
    report=$1
    marked_as=$2
    shift 2
    files=$("$environment/bin/python" tests/support/places.py "$marked_as")
    PYTHONHASHSEED=0 "$environment/bin/python" -m pytest -q --junit-xml="build/junit/$report.xml" --environment "$marked_as" "$@" $files
}

check_dependencies() { # RESOLUTION EXTRAS OPTIONS...
    create
    # Serve in the lowest version of Ray fails with protobuf 7, although Ray allows it.
    if [ "$1" = lowest-direct ]; then echo "protobuf<7"; fi > "$environment/limits.txt"
    $uv pip install --quiet --python "$environment" --resolution "$1" --constraint "$environment/limits.txt" --editable ".$2"
    # The test tools come second, so that they cannot raise a version of the product's dependencies.
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" \
        pytest pytest-timeout pytest-xdist hypothesis ${2:+fastapi httpx langgraph-checkpoint-conformance==0.0.2}
    shift 2
    run_tests "$name" "$name" "$@"
}

# pandas and Polars are no dependencies. Their lowest versions are those in the extra `dev`.
check_tables() {
    create
    $uv pip install --quiet --python "$environment" --resolution lowest-direct --editable . \
        $(grep -oE '(pandas|polars)>=[0-9.]+' pyproject.toml)
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" pytest pytest-timeout pytest-xdist hypothesis
    run_tests "$name" "$name"
}

test $# -gt 0 || set -- lowest lowest-extras lowest-tables newest
for name; do
    case $name in
        # Extras raise the minimums of shared packages such as pydantic, so this environment has none.
        lowest) check_dependencies lowest-direct "" -m "not long" ;;
        lowest-extras) check_dependencies lowest-direct "[http,agents,data]" ;;
        lowest-tables) check_tables ;;
        newest) check_dependencies highest "[http,agents,data]" ;;
        *) echo "unknown environment $name: give lowest, lowest-extras, lowest-tables or newest" >&2; exit 2 ;;
    esac
done
