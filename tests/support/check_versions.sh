#!/bin/sh
# Runs the README's quick start and the documents' programs in fresh environments with other versions than .venv has.
# Usage: check_versions.sh [lowest] [lowest-extras] [newest-python]. `make versions` runs all three.
set -eu
cd "$(dirname "$0")/../.."
uv=.venv/bin/uv
export UV_PYTHON_DOWNLOADS=never OPENAI_AGENTS_DISABLE_TRACING=1
# uv installs no bytecode. If Python may not write any either, each actor compiles Ray again, and a start can time out.
unset PYTHONDONTWRITEBYTECODE

# check NAME PYTHON RESOLUTION EXTRAS TESTS...
check() {
    environment=.venv/versions/$1
    echo "== $1: $2, $3 versions, extras: ${4:-none}"
    rm -rf "$environment"
    $uv venv --quiet --python "$2" "$environment"
    # Serve in the lowest version of Ray fails with protobuf 7, although Ray allows it.
    if [ "$3" = lowest-direct ]; then echo "protobuf<7"; fi > "$environment/limits.txt"
    $uv pip install --quiet --python "$environment" --resolution "$3" --constraint "$environment/limits.txt" --editable ".$4"
    # The test tools come second, so that they cannot raise a version of the product's dependencies.
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" \
        pytest pytest-timeout pytest-xdist hypothesis ${4:+fastapi httpx langgraph-checkpoint-conformance==0.0.2}
    shift 4
    "$environment/bin/python" -m pytest -q tests/e2e/test_readme.py tests/unit/cluster/test_typed_input.py "$@"
}

test $# -gt 0 || set -- lowest lowest-extras newest-python
for name; do
    case $name in
        # Extras raise the minimums of shared packages such as pydantic, so the first environment has none.
        lowest) check "$name" "${OLDEST_PYTHON:-python3.11}" lowest-direct "" -m "not long" \
            tests/integration/test_handlers_on_ray.py tests/integration/test_launch.py tests/integration/test_ray_jobs.py \
            tests/integration/test_in_process.py ;;
        lowest-extras) check "$name" "${OLDEST_PYTHON:-python3.11}" lowest-direct "[http,agents,data]" \
            tests/unit/gateway/test_gateway.py tests/integration/test_agents.py ;;
        newest-python) check "$name" "$(tests/support/newest_python.sh)" highest "[http,agents,data]" \
            tests/unit/gateway/test_gateway.py tests/integration/test_agents.py ;;
        *) echo "unknown environment $name: give lowest, lowest-extras or newest-python" >&2; exit 2 ;;
    esac
done
