# Each target sets up .venv if necessary. `make help` lists the targets.
PYTHON ?= python$(shell cat .python-version)
BIN := .venv/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
# Stamp files for what is installed: the runtime dependencies alone, all Python packages, and the servers and the browser.
RUNTIME := .venv/.runtime
READY := .venv/.ready
SERVERS := .venv/.servers

# A system has a dozen processes. Without cached bytecode, each of them would compile every module that it imports.
unexport PYTHONDONTWRITEBYTECODE
COMPILE := $(BIN)/python -m compileall -qq -j 0
COMPILE_SOURCE := $(COMPILE) root wire actors values commits client cluster data_tools durable gateway cli testing bench tests/support
# The tests import few modules from these large packages, so Python compiles those on first use.
RARELY_IMPORTED := .*/tests|ray/(rllib|train|tune|llm)|moto|mypyc?|openai|fontTools|pip|polars|pygments|playwright
RARELY_IMPORTED := $(RARELY_IMPORTED)|django|sqlalchemy|psycopg|debugpy|jedi|IPython|prompt_toolkit|tornado
# Like pip, this ignores files that do not compile: some packages ship templates that are named like modules.
COMPILE_LIBRARIES := $(COMPILE) -x 'site-packages/($(RARELY_IMPORTED))/' .venv/lib || true
# For work that runs beside real systems. Ray starts its processes with a low priority, and they must not time out.
GENTLY := nice -n 19

.PHONY: bench figures servers test quicktests fasttests realtests gate-setup gate-imports gate-fast gate-real gate-machines release-check ran explore explored check jscheck docs reference shortfaults ci soak fuzz bugs golden versions constraints clean help

help:            ## list the targets
	@grep -hE '^[a-z-]+: .*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-14s %s\n", $$1, $$2 }'

# The benchmark imports few modules of the dependencies, so Python compiles those on first use.
$(RUNTIME): pyproject.toml
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(INSTALL) --editable .
	$(COMPILE_SOURCE)
	touch $@

# uv installs several times as fast as pip. Python compiles the few modules that `test` imports on first use.
$(READY): pyproject.toml setup.py constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(INSTALL) --constraint constraints.txt uv
	$(BIN)/uv pip install --quiet --python $(BIN)/python --constraints constraints.txt --build-constraints constraints.txt \
		--editable ".[dev]"
	touch $(RUNTIME) $@

$(SERVERS): $(READY) tests/support/javascript/package-lock.json
	$(GENTLY) tests/support/fetch_servers.sh .venv
	touch $@

servers: $(READY)  ## fetch Redis, Valkey, Prometheus, Chromium and the npm packages for tests and benchmarks, or retry that
	tests/support/fetch_servers.sh .venv

constraints: $(READY)  ## update constraints.txt after a change of the dependencies, or raise all versions with UPGRADE=--upgrade
	$(BIN)/uv pip compile --quiet --universal --extra dev --no-annotate $(UPGRADE) \
		--custom-compile-command "make constraints" --output-file constraints.txt pyproject.toml

bench: $(RUNTIME)  ## install the runtime dependencies, measure the throughput, and verify every message
	$(BIN)/trilogue bench throughput

figures: $(READY)  ## measure everything that docs/reference/benchmarks.md shows, and rewrite its tables and plots; see FIGURES=--help
	$(COMPILE_SOURCE)
	PYTHONPATH=tests/support $(BIN)/python -m figures $(FIGURES)

check: $(READY)  ## run ruff, mypy in strict mode, and import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(GENTLY) $(BIN)/mypy
	$(GENTLY) $(BIN)/lint-imports --no-cache

jscheck: $(SERVERS)  ## check the types of the JavaScript with tsc, and lint it with oxlint
	tests/support/check_javascript.sh .venv

docs: $(READY)   ## build the manual into site/, and fail on broken links and anchors
	$(BIN)/python docs/generate.py --check
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

reference: $(READY)  ## rewrite the pages on commands, errors and settings from the source
	$(BIN)/python docs/generate.py

# The order of a set must not change what a test does. Each run lists its tests and their durations in build/junit/NAME.xml.
PYTEST = PYTHONHASHSEED=0 $(BIN)/pytest -p repeatable --junit-xml=build/junit/$(1).xml
# A test that hangs again while it cleans up outlasts pytest-timeout. This prints all stacks, and ends its process.
WATCHDOG := -o faulthandler_timeout=600 -o faulthandler_exit_on_timeout=true
FAST = $(call PYTEST,$(1)) -n auto --dist worksteal --durations=25
FAST_LEVELS := tests/tidy tests/unit tests/model tests/simulation tests/fuzz
# Two real systems run at a time, so that one works while the other starts or waits. Tests that share a system share a process.
# The files with the marker `starts_first` go first.
REAL = $(call PYTEST,$(1)) -n 2 --dist loadgroup --no-loadscope-reorder --durations=25
ALONE = $(call PYTEST,$(1)) --durations=10
REAL_LEVELS := tests/compat tests/integration tests/e2e
MARKED := not long

fasttests: $(SERVERS)  ## run the tests that start no system
	$(call FAST,fast) -m "$(MARKED)" $(FAST_LEVELS)

realtests: $(SERVERS)  ## run the tests that start a system, except fault tests
	$(call REAL,real) -m "$(MARKED)" $(REAL_LEVELS)

shortfaults: $(SERVERS)  ## inject one fault of each kind into real processes
	$(call REAL,faults) -m "($(MARKED)) and not alone" tests/fault
	$(call ALONE,faults-alone) -m "($(MARKED)) and alone" tests/fault

# Each test says by its markers where it runs. places.py finds the files with a marker, so that no others are imported.
IS_QUICK := (quick and not long)
QUICK = $(call PYTEST,$(1)) -m "$(IS_QUICK)" --durations=5 $$($(BIN)/python tests/support/places.py quick $(2))

quicktests: $(READY)
	$(call QUICK,quick-fast,$(FAST_LEVELS))
	$(call QUICK,quick-real,$(REAL_LEVELS) tests/fault)

# The checks and the tests use one core each. The gate sets BESIDE, so that its downloads take no time of their own.
test: $(READY)   ## run the checks, the quick tests, and a real system with a real kill
	$(MAKE) --no-print-directory --jobs=3 --output-sync check quicktests $(BESIDE)

gate-setup: $(SERVERS)
	$(GENTLY) $(MAKE) --no-print-directory gate-imports docs jscheck

# A collection compiles the tests and what they import, which each process of the next stages would otherwise do by itself.
gate-imports:
	$(COMPILE_SOURCE)
	$(BIN)/pytest --collect-only -qqq --disable-warnings --part gate tests | tail -n 3

# These are the gate's stages after `test`.
gate-fast: $(SERVERS)
	$(call FAST,gate-fast) $(WATCHDOG) --part gate -m "not $(IS_QUICK)" $(FAST_LEVELS)

gate-real: $(SERVERS)
	$(call REAL,gate-real) $(WATCHDOG) --part gate -m "not $(IS_QUICK) and not alone" $(REAL_LEVELS) tests/fault

gate-machines: $(SERVERS)
	$(call ALONE,gate-machines) --part gate -m "not $(IS_QUICK) and alone" tests/fault

ci:              ## run the gate, as CI does
	.ci/run

# The marker `part` assigns tests to the first four. The last one is `versions`, which selects by the marker `environments`.
ALL_PARTS := core programs web clusters dependencies
PARTS := $(ALL_PARTS)
UNKNOWN_PARTS = $(if $(PARTS),$(filter-out $(ALL_PARTS),$(PARTS)),none)
.PHONY: $(ALL_PARTS:%=part-%)

release-check:   ## run all that the gate leaves out, or some parts of it: make release-check PARTS="core clusters"
	$(if $(UNKNOWN_PARTS),$(error PARTS="$(PARTS)": choose from $(ALL_PARTS)))
	@bash -c '. tests/support/stages.sh; for part in $(PARTS); do stage $(MAKE) part-$$part; done'

part-core part-programs part-web: part-%: $(SERVERS)
	$(COMPILE_SOURCE)
	$(COMPILE_LIBRARIES)
	$(call REAL,part-$*) --part $* tests

part-clusters: $(SERVERS)
	$(COMPILE_SOURCE)
	$(COMPILE_LIBRARIES)
	$(call ALONE,part-clusters) --part clusters tests

part-dependencies: $(READY)
	tests/support/check_versions.sh lowest lowest-extras lowest-tables newest

ran:             ## list the tests that the last runs have run, sorted, to compare two runs of CI
	@grep -ho '<testcase classname="[^"]*" name="[^"]*"' build/junit/*.xml | cut -d '"' -f 2,4 | tr '"' ' ' | LC_ALL=C sort

MINUTES ?= 20

# With `exec`, a signal that make passes on reaches the runner.
explore: $(SERVERS)  ## run the other long tests, and new seeds of every simulation, for a time: make explore MINUTES=20
	$(COMPILE_SOURCE)
	$(COMPILE_LIBRARIES)
	exec $(BIN)/python tests/explore.py --minutes="$(MINUTES)"

explored: $(READY)  ## print what exploration has found, and what it has not run yet
	@$(BIN)/python tests/explore.py --status

soak: $(READY)   ## run one simulation until Ctrl-C, or with options such as SOAK="--seeds 20000"
	$(BIN)/python tests/simulation/soak.py $(SOAK)

fuzz: $(READY)   ## fuzz all parsers of external input for half an hour, and keep the corpus
	$(BIN)/python tests/fuzz/fuzz.py --seconds 260 --keep

bugs: $(READY)   ## plant each known bug in the simulation, and write the table of the checks that detect it
	$(BIN)/python tests/simulation/bug_table.py

golden: $(READY)  ## add the golden files of a release, written by its own code: make golden RELEASE=<commit>
	PYTHONPATH=tests/support $(BIN)/python tests/compat/make_golden.py "$$RELEASE"

versions: $(READY)  ## test the lowest declared and the newest versions of the dependencies
	tests/support/check_versions.sh $(VERSIONS)

clean:           ## remove the virtual environment, the build output and the caches, but not the record of exploration
	rm -rf .venv .editable build dist site *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
