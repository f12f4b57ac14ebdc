#!/bin/sh
# Runs tests in fresh environments with other versions than .venv has. `make versions` runs all but `replay`, the gate's.
# Usage: check_versions.sh [3.12] [3.13] [3.14] [lowest] [lowest-extras] [lowest-tables] [newest] [replay]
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

run_tests() { # REPORT OPTIONS...
    report=$1
    shift
    PYTHONHASHSEED=0 "$environment/bin/python" -m pytest -q --junit-xml="build/junit/$report.xml" "$@"
}

install_pinned() { # PACKAGES...
    $uv pip install --quiet --python "$environment" --constraints constraints.txt --build-constraints constraints.txt \
        --editable . pytest pytest-timeout pytest-xdist hypothesis "$@"
}

run_fast_tests() { # REPORT TESTS...
    report=$1
    shift
    run_tests "$report" -p repeatable -n auto --dist worksteal -m "not long" "$@"
}

# What the replay and the limits read of asyncio, of frames and of code.
replay_tests="tests/unit/durable/replay tests/unit/durable/workers/test_nested_limits.py
    $(printf 'tests/unit/testing/test_%s.py ' kept_calls cancelled_calls kinds_of_tasks compensation concurrent_waits) \
    $(printf 'tests/unit/testing/test_%s.py ' call_memory joins_in_packages refunds)"

check_replay() {
    create 3.14
    install_pinned
    run_fast_tests gate-replay $replay_tests
}

# The code that depends on the version of Python: hints, values, the replay and shipping. Then the manual's programs, on Ray.
check_python() {
    create "$name"
    install_pinned aiohttp django httpx openai pandas polars requests
    run_fast_tests "python-$name" $replay_tests \
        tests/unit/client/values tests/unit/client/calls/test_call_errors.py tests/unit/durable/lost_attributes \
        $(printf 'tests/unit/durable/handlers/test_%s.py ' actor_classes context_parameter steps) \
        $(printf 'tests/unit/testing/test_%s.py ' exceptions kinds_of_hints later_attempts step_threads edited_methods parked_for_code) \
        tests/unit/durable/workers/test_scheduling.py tests/model/test_random_methods.py tests/integration/test_shipped_hints.py
    run_tests "manual-$name" -m "not long" tests/e2e/test_readme.py::TestWhileTheSystemIsUp
}

check_dependencies() { # PYTHON_VERSION RESOLUTION EXTRAS TESTS...
    create "$1"
    # Serve in the lowest version of Ray fails with protobuf 7, although Ray allows it.
    if [ "$2" = lowest-direct ]; then echo "protobuf<7"; fi > "$environment/limits.txt"
    $uv pip install --quiet --python "$environment" --resolution "$2" --constraint "$environment/limits.txt" --editable ".$3"
    # The test tools come second, so that they cannot raise a version of the product's dependencies.
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" \
        pytest pytest-timeout pytest-xdist hypothesis ${3:+fastapi httpx langgraph-checkpoint-conformance==0.0.2}
    shift 3
    run_tests "$name" tests/e2e/test_readme.py tests/unit/cluster/test_typed_input.py "$@"
}

# pandas and Polars are no dependencies. Their lowest versions are those in the extra `dev`.
check_tables() {
    create 3.11
    $uv pip install --quiet --python "$environment" --resolution lowest-direct --editable . \
        $(grep -oE '(pandas|polars)>=[0-9.]+' pyproject.toml)
    $uv pip freeze --quiet --python "$environment" --exclude-editable > "$environment/versions.txt"
    $uv pip install --quiet --python "$environment" --constraint "$environment/versions.txt" pytest pytest-timeout pytest-xdist hypothesis
    run_tests "$name" tests/unit/client/values/test_table_values.py tests/unit/client/values/test_object_arrays.py
}

test $# -gt 0 || set -- 3.12 3.13 3.14 lowest lowest-extras lowest-tables newest
for name; do
    case $name in
        3.12 | 3.13 | 3.14) check_python ;;
        replay) check_replay ;;
        # Extras raise the minimums of shared packages such as pydantic, so this environment has none.
        lowest) check_dependencies 3.11 lowest-direct "" -m "not long" \
            tests/integration/test_handlers_on_ray.py tests/integration/test_launch.py tests/integration/test_ray_jobs.py \
            tests/integration/test_in_process.py tests/integration/test_ray_steps.py \
            tests/integration/test_ray_internals.py::test_the_installed_ray_has_the_names_that_need_no_connection ;;
        lowest-extras) check_dependencies 3.11 lowest-direct "[http,agents,data]" \
            tests/unit/gateway/test_gateway.py tests/integration/test_agents.py ;;
        lowest-tables) check_tables ;;
        newest) check_dependencies 3.14 highest "[http,agents,data]" \
            tests/unit/gateway/test_gateway.py tests/integration/test_agents.py ;;
        *) echo "unknown environment $name: give 3.12, 3.13, 3.14, lowest, lowest-extras, lowest-tables, newest or replay" >&2; exit 2 ;;
    esac
done
