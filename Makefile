# Start with `make compare` and `make test`. `make help` lists all targets.
# Some dependencies have no wheels for a newer Python than that of .python-version.
PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
VENV := .venv
BIN := $(VENV)/bin
ROOMS := chandlery_common node contract_testing shop_contract central_baseline bench
DIR ?= network
SEED ?= 1
MINUTES ?= 10
SECONDS ?= 12
HOURS ?= 8
BLOCKS ?= 0
VISITS ?=
PARTS ?=
# COMPARISON is `whole`, or `short` for briefer measurements of the same targets and faults.
COMPARISON ?= whole
# System tests spend half of their time waiting, so four processes keep two cores busy.
PROCESSES ?= 4
# SLOWEST is the number of slowest tests that each run of pytest lists.
SLOWEST ?=
# WHEELS is an optional source of native executor wheels: a directory, release page or index.
WHEELS ?= $(wildcard wheels)
NATIVE = $(BIN)/python node/execution/rust/provide.py --wheels "$(WHEELS)"

# Tests always cache bytecode, even if PYTHONDONTWRITEBYTECODE is set. Otherwise every process
# that they start would recompile its imports.
PYTEST = PYTHONDONTWRITEBYTECODE= $(BIN)/pytest $(if $(SLOWEST),--durations=$(SLOWEST))

# These marker expressions select the test tiers (see CONTRIBUTING.md).
QUICK = not (long or lint) and not (system or slow)
REST = not (long or lint) and (system or slow)
LINT_FILES = $(shell grep -rl --include='test_*.py' pytest.mark.lint tests)

.DEFAULT_GOAL := help
.PHONY: help compare install tools native programs picture report-picture transcripts reference results republish test test-all test-rest test-compare test-containers test-rust test-long check fresh bench-engine network simulate chaos flood soak lock clean .provided .compiled

help: ## show this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 17

# The native executor is built in the background, so the first results do not wait for it.
compare: $(VENV)/.installed ## install, measure the shop on four targets, and say which to choose
	@MAKEFLAGS= $(NATIVE) --beside $(BIN)/chandlery compare

install: .provided ## install into .venv
	@printf '%s\n' '' 'chandlery is installed. Activate it in this shell:' '' \
	  '    . $(BIN)/activate' '' 'Then try one of these:' '' \
	  '    chandlery compare --scenario intro    # a first comparison of both backends; under 2 minutes' \
	  '    chandlery compare                     # which architecture to choose, and why; about 15 minutes' \
	  '    chandlery shop demo                   # four validators and a candle shop to click through'

tools: $(VENV)/.tools ## install the Python packages for tests and checks

native: $(VENV)/.installed ## build or install the native executor; fails if that is not possible
	@$(NATIVE) --again

programs: $(VENV)/.tools ## install the programs that some tests need: a browser and third-party clients
	@$(BIN)/python -m tests.programs

test: $(VENV)/.tools .provided ## run the quick tests: unit, in-process and smoke tests
	$(PYTEST) -n $(PROCESSES) -m '$(QUICK)'

test-all: test test-rest ## run the quick, slow, system and browser tests

test-rest: $(VENV)/.tools .compiled ## run only the slow, system and browser tests
	$(PYTEST) -n $(PROCESSES) -m '$(REST)'

test-compare: $(VENV)/.tools .provided ## run the default comparison, and check its grades, audit and report
	$(PYTEST) -m long -k '[$(COMPARISON)' --capture=no tests/bench/test_default_comparison.py

test-containers: $(VENV)/.tools ## build the container image and run the Compose files; needs Docker
	$(PYTEST) -m long -v --capture=no tests/deployment

test-rust: ## run the native executor's own tests; needs Rust
	cd node/execution/rust && cargo test --release --locked

test-long: $(VENV)/.tools .compiled ## run the long tests: more seeds and crashes, fuzzing and mutation testing (hours)
	$(BIN)/python -m pip install --quiet --no-build-isolation -e '.[fuzz]' || echo "fuzzing is skipped"
	$(PYTEST) -m long -v --durations=20 --ignore=tests/deployment
	cd node/execution/rust && cargo test --release --locked -- --ignored

check: $(VENV)/.tools ## check lint, types, import rules, links and generated pages
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	@# The JavaScript checks need Node.js, and clippy needs Rust. Only CI fails without them.
	@if test -n "$$CI$$TESTS_MUST_RUN"; then $(BIN)/python -m tests.programs typescript biome clippy; \
	elif command -v npm >/dev/null; then $(BIN)/python -m tests.programs typescript biome || true; fi
	$(PYTEST) -q -m lint $(LINT_FILES)

fresh: $(VENV)/.tools .provided ## run the property tests with new random examples
	$(PYTEST) -n $(PROCESSES) --hypothesis-profile=fresh -m "hypothesis and not long"

bench-engine: .provided ## measure the CPU time per order of both executors
	$(BIN)/python -m tools.engine_figures

network: .provided ## run four validators in the directory DIR until Ctrl-C
	$(BIN)/chandlery network up "$(DIR)" --foreground

simulate: $(VENV)/.installed ## simulate a network with the faults that SEED generates
	$(BIN)/chandlery simulate --seed $(SEED) --shrink

picture: $(VENV)/.tools .provided ## regenerate the README's picture and the recorded story; needs Chromium and ten minutes
	$(BIN)/python -m tools.story_picture

report-picture: $(VENV)/.tools ## regenerate the manual's picture of the sample report; needs Chromium
	$(BIN)/chandlery bench report docs/results/choose >/dev/null
	$(BIN)/python -m tools.report_picture

transcripts: $(VENV)/.tools .provided ## run the manual's console examples and store their output
	$(BIN)/python -m tools.transcripts

reference: $(VENV)/.tools ## regenerate the pages in docs/reference from the code
	$(BIN)/python -m tools.reference

results: programs .provided ## measure and publish all results, or only PARTS; takes over two hours on an idle machine, and can be resumed
	@$(BIN)/python -m tools.results $(if $(PARTS),--parts $(PARTS))
	@$(MAKE) --no-print-directory report-picture

republish: $(VENV)/.installed ## regenerate every published figure from the data in docs/results
	$(BIN)/python -m tools.republish

chaos: $(VENV)/.tools .provided ## kill, pause and partition real nodes under load for MINUTES
	$(BIN)/python -m tools.chaos $(MINUTES)

flood: $(VENV)/.tools .provided ## flood real nodes with bad frames, SECONDS per kind; fails on loss, a stall or memory growth
	$(BIN)/python -m tools.flood $(SECONDS)

soak: $(VENV)/.tools .provided ## measure the growth of memory, disk and logs per block over HOURS
	$(BIN)/python -m tools.soak $(HOURS) --blocks $(BLOCKS)

# Recreate the virtual environment if it is incomplete, or its Python is too old or gone.
VENV_WORKS = $(BIN)/python -c 'import pip, sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
ifneq ($(shell $(VENV_WORKS) && echo works),works)
$(shell rm -f $(VENV)/.made $(VENV)/.installed $(VENV)/.tools)
endif

$(VENV)/.made:
	@$(VENV_WORKS) || { \
	  $(PYTHON) -c 'import sys; v = sys.version_info; v >= (3, 14) or sys.exit("Python 3.14 or newer is needed, this is %d.%d; get it with `uv python install 3.14`, or name it with: make PYTHON=/path/to/python" % v[:2])' && \
	  $(PYTHON) -c 'import sys; v = sys.version_info; v < (3, 15) or print("Python %d.%d: pip builds what has no wheels for it yet, with C and Rust compilers; Python 3.14 needs none" % v[:2])' && \
	  echo creating $(VENV) with $(PYTHON) && \
	  $(PYTHON) -m venv --clear --upgrade-deps $(VENV); } # pip is upgraded because old versions are half as fast
	@touch $@

$(VENV)/.installed: requirements.lock pyproject.toml | $(VENV)/.made
	@echo "installing into $(VENV) (a minute, once)"
	@# The lock file lists every package. Without --no-deps, pip would still look for
	@# newer versions of the packages that have extras.
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --no-compile -r requirements.lock
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@# With PYTHONDONTWRITEBYTECODE set, precompile, or every node would compile its imports
	@# at each start. Errors are ignored: they come from templates, which are never imported.
	@test -z "$$PYTHONDONTWRITEBYTECODE" || $(BIN)/python -m compileall -qq -j 0 $(VENV)/lib $(ROOMS) || true
	@touch $@

# The tools for tests and checks are installed separately, because they add about 50 %.
$(VENV)/.tools: requirements-dev.lock | $(VENV)/.installed
	@echo "installing the tools for tests and checks (a minute, once)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --no-compile -r $<
	@touch $@

# The native executor and the compiled node are optional, so a missing compiler is no error.
.provided: $(VENV)/.installed
	@$(NATIVE)

.compiled: .provided
	@$(BIN)/chandlery compile --quiet || test $$? = 2

LOCK = $(BIN)/uv pip compile --quiet --universal --upgrade --python-version 3.14 --generate-hashes \
  --no-header --no-emit-index-url pyproject.toml

lock: ## regenerate both lock files with the newest releases that pyproject.toml allows; needs the tools that `make test` installs
	$(LOCK) --extra central --extra bench --extra bench-dask --extra compile --group build -o requirements.lock
	$(LOCK) --extra dev -c requirements.lock -o requirements-dev.lock \
	  $$(sed -n 's/^\([a-z0-9-]*\)==.*/--no-emit-package \1/p' requirements.lock)

clean: ## remove the virtual environment and caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache build *.egg-info
