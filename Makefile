# Two commands matter to a newcomer: `make compare` and `make test`.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
ROOMS := chandlery_common node shop_contract central_baseline bench
DIR ?= network
SEED ?= 1
MINUTES ?= 10
SECONDS ?= 12
HOURS ?= 8
BLOCKS ?= 0
VISITS ?=
# Tests of running shops wait half of their time: on two cores a third process fills it.
PROCESSES ?= 3
# Wheels of the native executor, if there are any: a folder, a release's page, an index.
WHEELS ?= $(wildcard wheels)
NATIVE = $(BIN)/python node/execution/rust/provide.py --wheels "$(WHEELS)"

# What pytest and the programs under test compile is kept, also where Python is told to keep
# no bytecode: each process would compile it anew.
PYTEST = PYTHONDONTWRITEBYTECODE= $(BIN)/pytest

# The tiers of tests, by their markers (CONTRIBUTING.md).
QUICK = not (long or lint) and not (system or slow)
REST = not (long or lint) and (system or slow)
LINT_FILES = $(shell grep -rl --include='test_*.py' pytest.mark.lint tests)

.DEFAULT_GOAL := help
.PHONY: help compare install native programs picture republish test test-all test-rest test-rust test-long check fresh bench-engine bench-parts network simulate chaos flood overload soak lock clean .provided .compiled

help: ## show this list
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 14

# The first figures are there before a native executor is built: that goes on meanwhile.
compare: $(VENV)/.installed ## run the same shop in both worlds and write the report
	@$(NATIVE) --beside $(BIN)/chandlery compare

install: .provided ## install into .venv and run nothing
	@printf '%s\n' '' 'chandlery is installed. Make its commands known to this shell:' '' \
	  '    . $(BIN)/activate' '' 'and try one:' '' \
	  '    chandlery shop demo    # four validators and a candle shop to click through' \
	  '    chandlery compare      # both worlds under load, a part of each killed; 5 minutes'

native: $(VENV)/.installed ## the native executor; fails where there can be none
	@$(NATIVE) --again

programs: $(VENV)/.tools ## what some tests need besides: a browser, other makes' clients
	@$(BIN)/python -m tests.programs

test: $(VENV)/.tools .provided ## the quick tests: unit, in-process and smoke tests
	$(PYTEST) -n $(PROCESSES) -m '$(QUICK)'

test-all: test test-rest ## also the slow, system and browser tests

test-rest: $(VENV)/.tools .compiled ## only those that test-all adds to test
	$(PYTEST) -n $(PROCESSES) -m '$(REST)'

test-rust: ## the native executor's own tests; needs Rust
	cd node/execution/rust && cargo test --release --locked

test-long: $(VENV)/.tools .compiled ## more seeds, kills and signatures, fuzzing and mutation tests (hours)
	$(BIN)/python -m pip install --quiet --no-build-isolation -e '.[fuzz]' || echo "fuzzing is skipped"
	$(PYTEST) -m long -v --durations=20
	cd node/execution/rust && cargo test --release --locked -- --ignored

check: $(VENV)/.tools ## lint, types, import directions, links and generated pages
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(PYTEST) -q -m lint $(LINT_FILES)

fresh: $(VENV)/.tools .provided ## the property tests, on examples that no run had before
	$(PYTEST) -n $(PROCESSES) --hypothesis-profile=fresh -m "hypothesis and not long"

bench-engine: .provided ## microseconds per order of both executors
	$(BIN)/python -m tools.engine_figures

bench-parts: $(VENV)/.tools .provided ## where the CPU of a block and of an order goes, beside what nobody can save
	$(BIN)/python -m tools.cpu_parts

network: .provided ## four validators in the folder DIR, until Ctrl-C
	$(BIN)/chandlery network up "$(DIR)" --foreground

simulate: $(VENV)/.installed ## one simulated network with the faults of SEED
	$(BIN)/chandlery simulate --seed $(SEED) --shrink

picture: $(VENV)/.tools .provided ## the README's, and the recorded story; takes Chromium and ten minutes
	$(BIN)/python -m tools.story_picture

republish: $(VENV)/.installed ## regenerate the pages in docs/results from their stored data
	$(BIN)/python -m tools.republish

chaos: $(VENV)/.tools .provided ## kills, pauses and partitions of real nodes under load, for MINUTES
	$(BIN)/python -m tools.chaos $(MINUTES)

flood: $(VENV)/.tools .provided ## flood real nodes with bad frames, SECONDS per kind; fails on loss, a stall or memory growth
	$(BIN)/python -m tools.flood $(SECONDS)

overload: .provided ## load four validators with 1.5, 2 and 3 times their maximum, or VISITS per second
	$(BIN)/python -m tools.overload $(VISITS)

soak: $(VENV)/.tools .provided ## what a network keeps of each block: memory, disk and logs, over HOURS
	$(BIN)/python -m tools.soak $(HOURS) --blocks $(BLOCKS)

# An environment that was left half made, or whose Python is gone, is made again.
ifneq ($(shell $(BIN)/python -c 'import pip; print("works")' 2>/dev/null),works)
$(shell rm -f $(VENV)/.made $(VENV)/.installed $(VENV)/.tools)
endif

$(VENV)/.made:
	@$(BIN)/python -c 'import pip' 2>/dev/null || { \
	  $(PYTHON) -c 'import sys; v = sys.version_info; v >= (3, 11) or sys.exit("Python 3.11 or newer is needed, this is %d.%d; name another with: make PYTHON=python3.12" % v[:2])' && \
	  $(PYTHON) -c 'import sys; v = sys.version_info; v < (3, 15) or print("Python %d.%d: pip builds what has no wheels for it yet, with C and Rust compilers; make PYTHON=python3.14 needs none" % v[:2])' && \
	  $(PYTHON) -m venv --clear --upgrade-deps $(VENV); } # an older pip takes twice as long
	@touch $@

$(VENV)/.installed: requirements.lock pyproject.toml | $(VENV)/.made
	@echo "installing into $(VENV) (a minute, once)"
	@# The lock names every package: without --no-deps pip looks for newer ones of those
	@# with extras.
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --no-compile -r requirements.lock
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@# Where Python is told to keep no bytecode, every process of a network would compile
	@# what it imports, at each start. What cannot be compiled (templates) is never imported.
	@test -z "$$PYTHONDONTWRITEBYTECODE" || $(BIN)/python -m compileall -qq -j 0 $(VENV)/lib $(ROOMS) || true
	@touch $@

# What only tests and checks need: half as much again.
$(VENV)/.tools: requirements-dev.lock | $(VENV)/.installed
	@echo "installing the tools for tests and checks (a minute, once)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --no-compile -r $<
	@touch $@

# The native executor and the compiled node are optional, so a missing compiler is no error.
.provided: $(VENV)/.installed
	@$(NATIVE)

.compiled: .provided
	@$(BIN)/chandlery compile --quiet || test $$? = 2

LOCK = $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes \
  --no-header --no-emit-index-url pyproject.toml

lock: ## renew both lock files from pyproject.toml; needs the tools of `make test`
	$(LOCK) --extra central --extra bench --extra bench-dask --extra compile --group build -o requirements.lock
	$(LOCK) --extra dev -c requirements.lock -o requirements-dev.lock \
	  $$(sed -n 's/^\([a-z0-9-]*\)==.*/--no-emit-package \1/p' requirements.lock)

clean: ## remove the virtual environment and caches
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache build *.egg-info
