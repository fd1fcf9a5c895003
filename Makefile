# Targets install their dependencies into .venv on first use.
VENV := .venv
BIN := $(VENV)/bin
# An existing .venv keeps its Python. A new one gets the newest that is supported and has venv, because it is faster.
PYTHONS := $(BIN)/python python3.14 python3.13 python3.12 python3.11
IS_USABLE := import ensurepip, venv
PYTHON ?= $(or $(shell for each in $(PYTHONS); do $$each -c '$(IS_USABLE)' 2>/dev/null && echo $$each && break; done),python3)
# Tests and clusters start hundreds of processes; without cached bytecode each would compile every module.
unexport PYTHONDONTWRITEBYTECODE
STAMP := $(VENV)/.installed
TESTS_STAMP := $(VENV)/.installed-for-tests
COMPILED_STAMP := $(VENV)/.compiled
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
COMPILE_LOCK := $(BIN)/uv pip compile --quiet --system-certs --universal --python-version 3.11 --generate-hashes --custom-compile-command "make lock"

# What `make test`, `make test-extended` and `make test-part` run; the markers are explained in pyproject.toml.
QUICK := not extended and not long and not hosts and not slow and not soak
EXTENDED := extended and not long and not slow
LONG := long and not slow and not soak
INSTALL_TEST := tests/hosts/test_installation.py
UNIT_AND_COMPONENT := ($(QUICK) or $(EXTENDED)) and not cluster

# Two workers per core, because component tests often wait. Each needs seconds to import the tests.
# Cluster tests run one at a time: a starting cluster takes every core, and would cause failovers in another.
PARALLEL = -n $(shell expr 2 \* $$(nproc)) --dist worksteal

# These tests take minutes, so each is named as it starts.
ONE_BY_ONE := -o verbosity_test_cases=2 -o console_output_style=times

# With FAIL_ON_SKIP=1, as in CI, a skipped test counts as failed.
SUMMARY = $(BIN)/python -m tests.summary $(if $(FAIL_ON_SKIP),--fail-on-skip)

# The seed of `make stalls`.
SEED ?= 1

# Tests of the cores, which must pass on every supported Python.
CORE_TESTS := $(addprefix tests/,wire execution replicated_state conductor op_node rollup_boost builder ingress rpc_node websocket_proxy)

# Tests of everything that uses the websockets library.
WEBSOCKET_TESTS := $(addprefix tests/,actors/links actors/websocket_proxy actors/rollup_boost actors/builder/test_sockets.py cli/test_audit.py cli/test_stream.py cli/test_libraries.py fuzz)

# The Rust crates from which engine.wasm.gz and portable.wasm.gz are built.
ENGINE := flashblocks/execution/evm/engine

.PHONY: up trace jaeger test test-extended test-install test-part test-all stalls mutants pythons web3-7 setup tools check bench drill docs picture lock engine clean

up: setup  ## start five sequencers on this machine and watch them
	$(BIN)/flashblocks up

trace: jaeger  ## start them with Jaeger, kill the leader under load, and print links to the traces
	@$(BIN)/python scripts/show_failover.py

test: tools  ## format, lint, types, import contracts; unit and component tests, then cluster tests
	@$(MAKE) --no-print-directory --jobs 2 --output-sync check $(COMPILED_STAMP)
	@$(SUMMARY) '$(PARALLEL) -m "$(QUICK) and not cluster"' '--files-with cluster -m "$(QUICK) and cluster"'

test-extended: tools  ## costly variants of those tests, and the tests that need root or other programs
	@$(SUMMARY) '$(PARALLEL) --files-with extended -m "$(EXTENDED) and not cluster"' '--files-with extended -m "$(EXTENDED) and cluster"'

test-install: tools  ## install three emulated hosts with cluster.yaml, then update and reboot them (as root)
	@$(SUMMARY) '$(ONE_BY_ONE) -m "hosts and not soak" $(INSTALL_TEST)'

test-part: tools  ## a tenth of the long tests, the drills and the tests of many hosts (as root); choose it with PART=1 to 10
	@test -n "$(PART)" || { echo "choose a part from 1 to 10, as in: make test-part PART=1"; exit 2; }
	@$(SUMMARY) '$(PARALLEL) --part $(PART) -m "$(LONG) and not cluster"' \
		'$(ONE_BY_ONE) --part $(PART) -m "$(LONG) and cluster"' '$(ONE_BY_ONE) --part $(PART) -m "hosts and not soak" --ignore $(INSTALL_TEST) tests/hosts'

test-all: test test-extended test-install stalls pythons web3-7  ## also event loop stalls, other Pythons, web3.py 7 and all ten parts
	for part in $$(seq 10); do $(MAKE) --no-print-directory test-part PART=$$part || exit 1; done

stalls: tools  ## the unit and component tests with random event loop stalls; choose others with SEED=2
	$(BIN)/pytest $(PARALLEL) --stalls $(SEED) -m "$(UNIT_AND_COMPONENT)"

mutants: tools  ## list the mutants of the high-availability code that no quick test catches (hours); narrow with ONLY='*.rejoin.*'
	@$(PIP) mutmut==3.10.0
	PYTHONHASHSEED=0 $(BIN)/python -P tests/mutation.py run --max-children $(shell expr 2 \* $$(nproc)) $(if $(ONLY),'$(ONLY)')
	@$(BIN)/mutmut results | sed '/: not checked$$/d'

pythons: tools  ## the core tests on every other installed Python from 3.11 to 3.14
	@PATH="$$(printf '%s:' $$HOME/.pyenv/versions/3.*/bin)$$PATH"; for version in $(filter-out $(shell $(BIN)/python -c "import sys; print('%d.%d' % sys.version_info[:2])"),3.11 3.12 3.13 3.14); do \
		venv=$(CURDIR)/.venvs/$$version; install="$(BIN)/uv pip install --quiet --system-certs --python $$venv/bin/python"; \
		$(BIN)/uv venv --quiet --allow-existing --no-python-downloads --python $$version $$venv 2>/dev/null || { echo "Python $$version: not on this machine"; continue; }; \
		$$install --require-hashes -r requirements-test.lock && $$install --no-deps --no-build-isolation -e . || exit 1; \
		echo "Python $$version:"; $$venv/bin/pytest -q $(PARALLEL) -m "$(UNIT_AND_COMPONENT)" $(CORE_TESTS) || exit 1; \
	done

web3-7: OTHER := $(CURDIR)/.venvs/web3-7/bin
web3-7: tools  ## the WebSocket tests and the pytest examples with web3.py 7 and the lowest websockets; .venv has the newest
	@$(BIN)/uv venv --quiet --allow-existing --python $(BIN)/python $(dir $(OTHER))
	@$(BIN)/uv pip install --quiet --system-certs --python $(OTHER)/python --require-hashes -r requirements-test.lock
	@$(BIN)/uv pip install --quiet --system-certs --python $(OTHER)/python --no-build-isolation -e . 'web3<8' websockets==15.0
	$(OTHER)/pytest -q $(PARALLEL) -m "not cluster and not slow" $(WEBSOCKET_TESTS)
	$(OTHER)/pytest -q -m cluster tests/cli/test_pytest_plugin.py

setup: $(STAMP)  ## install the runtime dependencies into .venv

tools: $(TESTS_STAMP)  ## also install the test and benchmark dependencies

jaeger: setup  ## also install Jaeger from conda-forge, unless one is on the PATH
	@$(BIN)/python scripts/install_jaeger.py

$(STAMP): requirements.lock pyproject.toml
	@test "$$(uname)" = Linux || { echo "Linux is needed; on macOS and Windows, use the container (see the Dockerfile)"; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' 2>/dev/null || { echo "Python 3.11 to 3.14 is needed: apt install python3 python3-venv, or make PYTHON=/path/to/python3.13"; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { echo "Python's venv module is missing: apt install python3-venv"; exit 1; }
	@echo "installing into $(VENV): 450 MB, one to three minutes; later starts install nothing"
	@# After Ctrl-C, venv prints a traceback, and leaves a part of pip that it would regard as installed.
	@test -x $(BIN)/pip || rm -rf $(VENV)/lib/*/site-packages/pip-*.dist-info
	@test -x $(BIN)/pip || output=$$( $(PYTHON) -m venv $(VENV) 2>&1) || { echo "$$output"; exit 1; }
	@$(BIN)/python scripts/install_packages.py requirements.lock
	@PYTHONWARNINGS=ignore $(PIP) --no-deps --no-build-isolation -e .
	@touch $(STAMP)

$(TESTS_STAMP): requirements-test.lock $(STAMP)
	@echo "installing the test dependencies: 200 MB, about a minute"
	@$(BIN)/python scripts/install_packages.py requirements-test.lock
	@touch $(TESTS_STAMP)

check: tools
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Compile the tests and their imports once, in parallel with the type check, instead of once per test worker.
$(COMPILED_STAMP): $(TESTS_STAMP)
	@$(BIN)/pytest --collect-only -qq --no-header -m "long and not long" || test $$? = 5
	@touch $@

bench: tools  ## print the benchmarks as ratios (minutes); run hosts.py, regions.py and long_run.py separately
	for file in $(filter-out %/hosts.py %/regions.py %/long_run.py,$(wildcard benchmarks/*.py)); \
		do $(BIN)/python $$file || exit 1; done

drill: setup  ## kill the leader ten times and check what subscribers saw
	$(BIN)/flashblocks drill kill-leader --count 10

docs: tools  ## regenerate the reference of commands and settings
	$(BIN)/python -m tests.docs.generate_reference

picture: tools  ## update the screenshot of the live page; needs Chromium
	$(BIN)/python -m tests.system.take_screenshot docs/images/live-page.webp

lock: tools  ## update the lock files; requirements-test.lock is a superset of requirements.lock
	for more in "requirements-test.lock --extra test" "requirements.lock --constraints requirements-test.lock"; do \
		$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["build-system"]["requires"])' | \
		$(COMPILE_LOCK) pyproject.toml - -o $$more || exit 1; \
	done
	echo py-rattler | $(COMPILE_LOCK) - -o scripts/conda-client.lock

engine:  ## rebuild the EVM engine from its crate; needs Rust with the target wasm32-unknown-unknown
	cd $(ENGINE) && cargo build --release --locked --target-dir $(CURDIR)/build/engine \
		--config "target.wasm32-unknown-unknown.rustflags=['--remap-path-prefix=$${CARGO_HOME:-$$HOME/.cargo}=cargo']"
	gzip -9 -n -c build/engine/wasm32-unknown-unknown/release/engine.wasm > $(ENGINE).wasm.gz
	gzip -9 -n -c build/engine/wasm32-unknown-unknown/release/portable.wasm > $(dir $(ENGINE))portable.wasm.gz

clean:
	rm -rf $(VENV) .venvs build *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
