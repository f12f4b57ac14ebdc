#!/bin/sh
# Runs tests in fresh environments with other versions than .venv has. `make versions` runs all but `replay`, the gate's.
# Usage: check_versions.sh [3.12] [3.13] [3.14] [lowest] [lowest-extras] [lowest-tables] [newest] [replay]
# A test joins a run with the marker `environments`.
set -eu
cd "$(dirname "$0")/../.."
uv=.venv/bin/uv
export UV_PYTHON_DOWNLOADS=never OPENAI_AGENTS_DISABLE_TRACING=1
# uv installs no bytecode. If Python may not write any either, each actor compiles Ray again, and a start can time out.
unset PYTHONDONTWRITEBYTECODE

create() { # PYTHON_VERSION
    environment=.venv/versions/$name
    python=$(tests/support/find_python.sh "$1")
    echo "== $name: $python"
    $uv venv --quiet --clear --python "$python" "$environment"
}

# An environment lacks the packages that most test files import, so pytest gets only the files that have the marker.
run_tests() { # REPORT MARKED_AS OPTIONS...
    report=$1
    marked_as=$2
    shift 2
    files=$("$environment/bin/python" tests/support/places.py "$marked_as")
    PYTHONHASHSEED=0 "$environment/bin/python" -m pytest -q --junit-xml="build/junit/$report.xml" --environment "$marked_as" "$@" $files
}

install_pinned() { # PACKAGES...
    $uv pip install --quiet --python "$environment" --constraints constraints.txt --build-constraints constraints.txt \
        --editable . pytest pytest-timeout pytest-xdist hypothesis "$@"
}

run_fast_tests() { # REPORT MARKED_AS
    run_tests "$1" "$2" -p repeatable -n auto --dist worksteal -m "not long"
}

# What the replay and the limits read of asyncio, of frames and of code.
check_replay() {
    create 3.14
    install_pinned
    run_fast_tests gate-replay replay
}

# The code that depends on the version of Python: hints, values, the replay and shipping. Then the manual's programs, on Ray.
check_python() {
    create "$name"
    install_pinned aiohttp django httpx openai pandas polars requests
    run_fast_tests "python-$name" pythons
    run_tests "manual-$name" pythons-manual -m "not long"
}

check_dependencies() { # PYTHON_VERSION RESOLUTION EXTRAS OPTIONS...
    create "$1"
    # Serve in the lowest version of Ray fails with protobuf 7, although Ray allows it.
    if [ "$2" = lowest-direct ]; then echo "protobuf<7"; fi > "$environment/limits.txt"
    $uv pip install --quiet --python "$environment" --resolution "$2" --constraint "$environment/limits.txt" --editable ".$3"
    # The test tools come second, so that they cannot raise a version of the product's dependencies.
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" \
        pytest pytest-timeout pytest-xdist hypothesis ${3:+fastapi httpx langgraph-checkpoint-conformance==0.0.2}
    shift 3
    run_tests "$name" "$name" "$@"
}

# pandas and Polars are no dependencies. Their lowest versions are those in the extra `dev`.
check_tables() {
    create 3.11
    $uv pip install --quiet --python "$environment" --resolution lowest-direct --editable . \
        $(grep -oE '(pandas|polars)>=[0-9.]+' pyproject.toml)
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" pytest pytest-timeout pytest-xdist hypothesis
    run_tests "$name" "$name"
}

test $# -gt 0 || set -- 3.12 3.13 3.14 lowest lowest-extras lowest-tables newest
for name; do
    case $name in
        3.12 | 3.13 | 3.14) check_python ;;
        replay) check_replay ;;
        # Extras raise the minimums of shared packages such as pydantic, so this environment has none.
        lowest) check_dependencies 3.11 lowest-direct "" -m "not long" ;;
        lowest-extras) check_dependencies 3.11 lowest-direct "[http,agents,data]" ;;
        lowest-tables) check_tables ;;
        newest) check_dependencies 3.14 highest "[http,agents,data]" ;;
        *) echo "unknown environment $name: give 3.12, 3.13, 3.14, lowest, lowest-extras, lowest-tables, newest or replay" >&2; exit 2 ;;
    esac
done
