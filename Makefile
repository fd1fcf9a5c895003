# Targets install their dependencies into .venv on first use.
VENV := .venv
BIN := $(VENV)/bin
PYTHON_VERSION := 3.14
PYTHON ?= python$(PYTHON_VERSION)
# Tests and clusters start hundreds of processes; without cached bytecode each would compile every module.
unexport PYTHONDONTWRITEBYTECODE
VERSIONED_PIP := $(BIN)/pip$(PYTHON_VERSION)
STAMP := $(VENV)/.installed
TESTS_STAMP := $(VENV)/.installed-for-tests
COMPILED_STAMP := $(VENV)/.compiled
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
COMPILE_LOCK := $(BIN)/uv pip compile --quiet --system-certs --universal --python-version $(PYTHON_VERSION) --generate-hashes --custom-compile-command "make lock" $(UPGRADE:%=--upgrade-package %)
UV_INSTALL = $(BIN)/uv pip install --quiet --system-certs --python $@/bin/python

# tests/tiers/suites.py says what each tier runs. With FAIL_ON_SKIP=1, as in CI, a skipped test counts as failed.
RUN_TIER = $(BIN)/python -m tests.tiers.runner $(if $(FAIL_ON_SKIP),--fail-on-skip) $(if $(SEED),--seed $(SEED)) $(if $(RESUME),--resume)

# The Rust crates from which engine.wasm.gz and portable.wasm.gz are built.
ENGINE := flashblocks/execution/evm/engine

.PHONY: up trace jaeger deployment-tools test test-extended gate explore test-all mutants setup tools check bench drill docs picture lock contracts engine clean

up: setup  ## start five sequencers on this machine and watch them
	$(BIN)/flashblocks up

trace: setup  ## start them with Jaeger, kill the leader under load, and print links to the traces
	@$(BIN)/flashblocks jaeger demo

test: tools  ## format, lint, types, import contracts; unit and component tests, then cluster tests
	@$(MAKE) --no-print-directory --jobs 2 --output-sync check $(COMPILED_STAMP)
	@$(RUN_TIER) quick $(SUITE)

test-extended: tools  ## the other tests of every commit: one for each promise (as root)
	@$(RUN_TIER) extended $(SUITE)

gate: tools  ## check the last commit for a release, with fixed seeds (as root; hours); resumes
	@test "$$(id -u)" = 0 || { echo "the gate needs root: sudo make gate"; exit 1; }
	@$(BIN)/python -m tests.tiers.gate $(SUITE)

explore: tools  ## search for faults with new seeds for MINUTES=60; narrow with SUITE=schedules
	@$(BIN)/python -m tests.tiers.explore $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) $(SUITE)

test-all: tools  ## every suite of the release tier, with a new seed (as root; hours); resumes an interrupted run; narrow with SUITE=drills
	@$(RUN_TIER) release $(SUITE)

mutants: tools  ## list the mutants of the high-availability code that no quick test catches (hours); narrow with ONLY='*.rejoin.*'
	@$(PIP) mutmut==3.10.0
	PYTHONHASHSEED=0 $(BIN)/python -P tests/support/mutation.py run --max-children $(shell expr 2 \* $$(nproc)) $(if $(ONLY),'$(ONLY)')
	@$(BIN)/mutmut results | sed '/: not checked$$/d'

# The environments of the suites of `make test-all` that need other packages.
# web3.py 7, and the lowest version of each dependency that has a wheel for this Python. PySyncObj has none.
.venvs/lowest: tools
	@$(BIN)/uv venv --quiet --allow-existing --python $(BIN)/python $@
	@$(UV_INSTALL) --require-hashes -r requirements-test.lock
	@$(BIN)/uv pip compile --quiet --system-certs --python $@/bin/python --no-deps --resolution lowest-direct \
		--only-binary :all: --no-binary pysyncobj pyproject.toml > $@/lowest.txt
	@$(UV_INSTALL) --no-build-isolation -e . -r $@/lowest.txt 'web3<8'

# What the README's `pip install . pytest` gives a user today: the newest version of everything, without the lock.
.venvs/newest: tools
	@$(BIN)/uv venv --quiet --clear --python $(BIN)/python $@
	@$(UV_INSTALL) --refresh --compile-bytecode . pytest

.venvs/aws: tools
	@$(BIN)/uv venv --quiet --allow-existing --python $(BIN)/python $@
	@$(UV_INSTALL) --require-hashes -r requirements-test.lock
	@$(UV_INSTALL) --no-build-isolation -e . 'boto3>=1.26,<2' 'moto[ec2,iam]==5.2.7' flask flask-cors

setup: $(STAMP)  ## install the runtime dependencies into .venv

tools: $(TESTS_STAMP)  ## also install the test and benchmark dependencies

jaeger: setup  ## also install Jaeger from conda-forge, unless one is on the PATH
	@$(BIN)/flashblocks jaeger install

deployment-tools: setup  ## also install Kubernetes' control plane and Docker Compose from conda-forge, for SUITE=deployment
	@$(PIP) --upgrade --only-binary=:all: --target $(VENV)/$@/client -r cli/install/conda-client.lock
	@PYTHONPATH=$(VENV)/$@/client $(BIN)/python -P cli/install/conda_install.py \
		kubernetes-server==1.34.3 'kubernetes-client 1.34.*' etcd docker-compose $(VENV)/$@

# Only a complete environment of this Python has the file. One of another Python is replaced.
$(VERSIONED_PIP):
	@test "$$(uname)" = Linux || { echo "Linux is needed; on macOS and Windows, use the container (see the Dockerfile)"; exit 1; }
	@$(PYTHON) --version 2>/dev/null | grep -qF "Python $(PYTHON_VERSION)." || { echo "Python $(PYTHON_VERSION) is needed, and $(PYTHON) is missing or another version. Install it as docs/how-to/install-python.md says, or run: make PYTHON=/path/to/python$(PYTHON_VERSION)"; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { echo "Python's venv module is missing: apt install python$(PYTHON_VERSION)-venv"; exit 1; }
	@test -f $(VENV)/pyvenv.cfg || test -z "$$(find $(VENV)/ ! -type d 2>/dev/null | grep -v /lib64$$ | head -n 1)" || { echo "$(VENV) is no virtual environment; move it away, or choose another VENV"; exit 1; }
	@test ! -d $(VENV)/lib || test -d $(VENV)/lib/python$(PYTHON_VERSION) || { echo "replacing $(VENV), which has $$(ls $(VENV)/lib)"; rm -rf $(VENV); }
	@# After Ctrl-C, venv prints a traceback, and leaves a part of pip that it would regard as installed.
	@rm -rf $(VENV)/lib/*/site-packages/pip-*.dist-info
	@output=$$( $(PYTHON) -m venv $(VENV) 2>&1) || { echo "$$output"; exit 1; }

$(STAMP): requirements.lock pyproject.toml $(VERSIONED_PIP)
	@echo "installing into $(VENV): 450 MB, one to three minutes; later starts install nothing"
	@$(BIN)/python scripts/install_packages.py requirements.lock
	@PYTHONWARNINGS=ignore $(PIP) --no-deps --no-build-isolation -e .
	@touch $(STAMP)

$(TESTS_STAMP): requirements-test.lock $(STAMP)
	@echo "installing the test dependencies: 200 MB, about a minute"
	@# The lock is complete, and pip would enforce the bounds of EELS that pyproject.toml replaces.
	@PIP_NO_DEPS=1 $(BIN)/python scripts/install_packages.py requirements-test.lock
	@mkdir -p build/test-results # now, so that a tier that runs as root does not own it
	@touch $(TESTS_STAMP)

check: tools
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Compile the tests and their imports once, in parallel with the type check, instead of once per test worker.
$(COMPILED_STAMP): $(TESTS_STAMP)
	@$(BIN)/pytest --collect-only -qq --no-header -m "release and not release" || test $$? = 5
	@touch $@

bench: tools  ## run the benchmarks with their defaults (about an hour), except regions.py and long_run.py
	for file in $(filter-out %/regions.py %/long_run.py,$(wildcard benchmarks/*.py)); \
		do $(BIN)/python $$file || exit 1; done

drill: setup  ## kill the leader ten times and check what subscribers saw
	$(BIN)/flashblocks drill kill-leader --count 10

docs: tools  ## regenerate the reference of commands and settings
	$(BIN)/python -m tests.docs.generate_reference

picture: tools  ## update the screenshot of the live page; needs Chromium
	$(BIN)/python -m tests.system.take_screenshot docs/images/live-page.webp

# The runtime lock comes first and constrains the test lock, so that no test tool can hold a runtime package back.
lock: tools  ## update the lock files; versions stay as they are, except those of UPGRADE="cryptography ray"
	for more in requirements.lock "requirements-test.lock --extra test --constraints requirements.lock"; do \
		$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["build-system"]["requires"])' | \
		$(COMPILE_LOCK) pyproject.toml - -o $$more || exit 1; \
	done
	echo py-rattler | $(COMPILE_LOCK) - -o cli/install/conda-client.lock
	awk '/^[a-z]/ { keep = /^(iniconfig|pluggy|pytest)==/ } keep || /^#/' requirements-test.lock > cli/install/pytest.lock

contracts: tools  ## compile the load generator's Vyper contracts again; needs gcc
	$(BIN)/python -m tests.execution.vyper_contracts

engine:  ## rebuild the EVM engine from its crate; needs Rust with the target wasm32-unknown-unknown
	cd $(ENGINE) && cargo build --release --locked --target-dir $(CURDIR)/build/engine \
		--config "target.wasm32-unknown-unknown.rustflags=['--remap-path-prefix=$${CARGO_HOME:-$$HOME/.cargo}=cargo']"
	gzip -9 -n -c build/engine/wasm32-unknown-unknown/release/engine.wasm > $(ENGINE).wasm.gz
	gzip -9 -n -c build/engine/wasm32-unknown-unknown/release/portable.wasm > $(dir $(ENGINE))portable.wasm.gz

clean:
	rm -rf $(VENV) .venvs build *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
