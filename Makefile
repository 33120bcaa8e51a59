# Every target but help creates .venv if it is missing. You need Python 3.14+,
# make and a shell. Without a target, make runs the tests.
#
# Everyday targets:
#   make demo       HAProxy follows a service's instances and host names
#   make test       the fast tests, and the four uses with a real agent (two minutes)
#   make lint       ruff, and pyright for Linux, macOS and Windows
#   make format     formats the code, and applies ruff's fixes
#   make docs       regenerates the reference pages from the source code
#   make e2e        the end-to-end tests (ARGS='-k WORD' selects some)
#
# Other targets:
#   make test-full  all quick unit, simulation and conformance tests (ten minutes)
#   make demo-rollout  a good edit reaches five instances, a bad edit only one
#   make demo-wan   DNS fails over to a second datacenter
#   make demo-mesh  an intention allows a request, then denies it
#   make demo-peering  a service fails over to a cluster peer
#   make demo-vault an application gets a rotated credential from Vault
#   make demo-upgrade  autopilot replaces three servers under write load
#   make demo-ui    the web UI with a sample cluster
#   make test-all   also the long, end-to-end and deployment tests, with all repetitions
#   make test-operations  working days with all features (ARGS='--seeds=1-80 --jobs=6')
#   make test-busy  make test-full in random order (SEED), beside two busy loops
#   make test-windows  the Windows client agent and tools, under Wine
#   make test-posix the demo, README and fixtures without Linux's features, as on macOS
#   make lowest     tests with the lowest supported dependency versions
#   make newest     the fast and the TLS tests on a newer Python (NEWEST_PYTHON)
#   make mutate MODULE=FILE  the mutants of a source file that the tests miss
#   make differential  generated writes in a mixed cluster with Consul (CONSUL_NEW)
#   make compare    the tools, compared with earlier releases and the original programs
#   make test-image builds the container image and runs clusters from it (as root)
#   make dist       self-contained archives, a .deb, an .rpm and zips, in dist/
#   make release    those files and the Python packages, after their tests
#   make test-dist  tests that build in roots without Python, with and without glibc
#   make test-dist-arm64  builds the arm64 files and tests them under QEMU
#   make test-hosts runs the guides on five hosts with systemd (as root)
#   make test-pods  runs the guides of both Helm charts in real pods (as root)
#   make docs-site  the manual as a searchable site, in build/docs-site
#   make bench      the benchmarks
#   make soak       fuzzing of the listeners (DOORS_SEEDS or DOORS_SECONDS), then
#                   every test at its full size (SCALE), then
#                   simulated clusters (SOAK_SEEDS or SOAK_SECONDS), then real
#                   agents under churn, to find leaks (CHURN_SECONDS)

# This prints the interpreter $(1) if pyconsul supports its version.
supported = $(shell $(1) -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && echo $(1))
first_supported = $(if $(1),$(or $(call supported,$(firstword $(1))),$(call first_supported,$(wordlist 2,99,$(1)))))
PYTHON ?= $(or $(call first_supported,python3 $(addprefix python3.,14 15 16 17 18 19)),python3)
VENV := .venv
BIN := $(VENV)/bin
LOWEST := .venv-lowest
NEWEST := .venv-newest
NEWEST_PYTHON ?= python3.15
ARGS ?=
SCALE ?= full
# The tests start hundreds of programs, which start faster with cached bytecode.
unexport PYTHONDONTWRITEBYTECODE
# Many tests wait for other processes, so more workers than cores are faster.
WORKERS ?= $(shell $(PYTHON) -c 'import os; print(min((os.cpu_count() or 1) + 1, 8))')
THOROUGH ?=
SEED ?= 1
# With TEST_PART=rest, test-full and conformance leave out what "make test" runs.
PART = $(addprefix --part=,$(TEST_PART))
PYTEST = -m pytest -q -n $(WORKERS) $(THOROUGH) $(ARGS)
# The benchmarks and the soak scripts import the modules of the tests.
SCRIPT = PYTHONPATH=tests:tests/support:tests/simulation $(BIN)/python
CONFORMANCE = $(BIN)/python tests/run_conformance.py $(THOROUGH)
SECURITY_AREAS := $(addprefix --area=,acl acl-enforce tls)
# A follower answers these itself, or forwards them differently from a client agent.
FOLLOWER_AREAS := $(addprefix --area=,blocking catalog health http kv operator session snapshot status txn)
DEMOS := $(addprefix demo-,rollout wan mesh peering vault upgrade ui)
BENCHMARKS := $(addprefix bench-,acl advice agentless audit disk envoys events exec \
	fleet freshness gossip latency links memory overrides peering pool production replicas \
	restarts size stalls takeover tls tools ui wan)

.DEFAULT_GOAL := test
.PHONY: help demo $(DEMOS) screenshots test test-full test-all test-busy unit long deployment newest conformance conformance-cluster \
	conformance-security e2e test-operations test-posix test-windows test-image test-hosts test-pods dist dist-pins test-dist test-dist-full test-dist-arm64 release packages differential compare lowest mutate lint format docs docs-site \
	bench $(BENCHMARKS) bench-client bench-client-restart bench-restart-pauses bench-cluster bench-large-mesh bench-mesh bench-startup soak clean

INSTALL = $(BIN)/python -m pip install --quiet --upgrade pip && \
	$(BIN)/python -m pip install --quiet --editable .
TOO_OLD = pyconsul needs Python 3.14 or later, which "$(PYTHON)" is not. Install it, \
	for example with "brew install python@3.14" or "uv python install 3.14"
# A failed or interrupted attempt removes its environment, so that the next starts afresh.
# Another directory or a link belongs to the user, and is never removed.
REMOVE_VENV = test "$(VENV)" != .venv || test -L .venv || test ! -f .venv/pyvenv.cfg || rm -rf .venv
CREATE_VENV = $(if $(call supported,$(PYTHON)),,$(error $(TOO_OLD))) \
	$(REMOVE_VENV); trap '$(REMOVE_VENV)' EXIT; trap 'exit 1' HUP INT TERM; \
	$(PYTHON) -m venv $(VENV) && $(INSTALL) && trap - EXIT

$(VENV)/.runtime: pyproject.toml
	@echo Installing pyconsul in $(VENV)
	@$(if $(call supported,$(BIN)/python),$(INSTALL),$(CREATE_VENV))
	@touch $@

$(VENV)/.test: $(VENV)/.runtime
	$(BIN)/python -m pip install --quiet --no-compile --group test
	@touch $@

$(VENV)/.dev: $(VENV)/.runtime
	$(BIN)/python -m pip install --quiet --editable . --group dev
	touch $@ $(VENV)/.test

# This prints the comment at the top of this file.
help:
	@sed -e '/^$$/,$$d' -e 's/^# \{0,1\}//' $(firstword $(MAKEFILE_LIST))

demo: $(VENV)/.runtime
	$(BIN)/python demo/run.py $(ARGS)

$(DEMOS): demo-%: $(VENV)/.runtime
	$(BIN)/python demo/$*.py

demo-peering: $(VENV)/.dev

# Regenerates the screenshots in docs/images. It needs Debian's chromium and fonts-inter.
screenshots: $(VENV)/.dev
	$(BIN)/python docs/screenshots.py

test: $(VENV)/.test
	$(BIN)/python tests/run_fast.py $(WORKERS) $(THOROUGH) $(ARGS)

test-full: CASES = --every=2
test-full: unit conformance

test-all:
	$(MAKE) THOROUGH=--thorough test-full long e2e deployment conformance-cluster conformance-security

# For another Python, also set PYTHON and VENV, such as VENV=.venv-3.15.
test-busy: $(VENV)/.dev
	$(BIN)/python tests/under_load.py $(MAKE) --keep-going test-full ARGS="--shuffle=$(SEED) $(ARGS)"

unit: $(VENV)/.dev
	$(BIN)/python tests/run_shards.py $(WORKERS) $(PART) $(THOROUGH) $(ARGS)

long: $(VENV)/.dev
	$(BIN)/python $(PYTEST) -m long --timeout=600

e2e: $(VENV)/.dev
	$(BIN)/python $(PYTEST) tests/e2e tests/interop

deployment: $(VENV)/.dev
	$(BIN)/python -m pytest -q $(ARGS) tests/deployment

# It needs Linux with user namespaces, curl, haproxy and ip. See ARGS=--help.
test-operations: $(VENV)/.dev
	$(BIN)/python tests/operations $(ARGS)

# It needs Linux with user namespaces, dig, haproxy and ip. RUN='make test' runs that there.
RUN = $(BIN)/python -m pytest -q $(ARGS) tests/posix/check_*.py $$(grep ^tests tests/posix/tests.txt)
test-posix: $(VENV)/.dev
	$(BIN)/python tests/posix/reduced.py $(RUN)

# It needs Debian's wine, wine64 and binutils, and micromamba. ARGS=--short runs CI's part.
test-windows: $(VENV)/.dev
	$(BIN)/python tests/windows/run.py $(ARGS)

conformance: $(VENV)/.dev
	$(CONFORMANCE) $(PART) $(CASES)

conformance-cluster: $(VENV)/.dev
	$(CONFORMANCE) --every=4 --agent client
	$(CONFORMANCE) --every=4 --agent follower $(FOLLOWER_AREAS)

conformance-security: $(VENV)/.dev
	$(CONFORMANCE) $(SECURITY_AREAS)

differential: $(VENV)/.dev
	PYTHONPATH=tests:tests/support $(BIN)/python -m differential $(ARGS)
	PYTHONPATH=tests:tests/support $(BIN)/python -m differential.xds $(XDS_ARGS)
	PYTHONPATH=tests:tests/support $(BIN)/python -m differential.clients $(CLIENT_ARGS)

# ARGS='--against COMMIT' compares with any earlier commit. See ARGS=--help.
compare: $(VENV)/.dev
	PYTHONPATH=tests:tests/support $(BIN)/python -m differential.tools $(ARGS)

# This target is not part of CI. It needs root, buildah, debootstrap, iproute2 and micromamba.
test-image: $(VENV)/.dev
	$(BIN)/python -m pytest -v --timeout=0 tests/image/check_image.py $(ARGS)

# It needs micromamba, gcc, binutils, xz, dpkg-deb and rpmbuild. See ARGS=--help.
dist: $(VENV)/.runtime
	$(BIN)/python -m standalone $(ARGS)

dist-pins: $(VENV)/.runtime
	$(BIN)/python -m standalone.inputs

# These targets also need bubblewrap, curl, dig, ip and unzip.
test-dist: $(VENV)/.dev
	$(BIN)/python -m standalone --variant=basic --formats=tree
	$(BIN)/python -m pytest -q $(ARGS) tests/distribution/check_*.py

test-dist-full: $(VENV)/.dev
	$(BIN)/python -m standalone
	$(BIN)/python -m pytest -q --scale=full $(ARGS) tests/distribution/check_*.py

# This adds the Python packages to the archives in dist/, and publishes nothing.
release: test-dist-full packages

packages: $(VENV)/.dev
	$(BIN)/uv build --quiet --out-dir dist/python
	$(BIN)/uv build --quiet --out-dir dist/python client
	$(BIN)/uv build --quiet --out-dir dist/python --wheel server
	$(BIN)/uv tool run --quiet twine check --strict dist/python/*

# It needs root, mmdebstrap, iproute2 and nftables. ARGS=--short runs CI's part.
test-hosts: $(VENV)/.dev
	PYTHONPATH=tests $(BIN)/python -m hosts $(ARGS)

# This release check is not part of CI. See tests/pods/README.md and ARGS=--help.
test-pods: $(VENV)/.dev
	PYTHONPATH=tests $(BIN)/python -m pods $(ARGS)

# This target is not part of CI. It also needs gcc-aarch64-linux-gnu and Linux 6.7.
test-dist-arm64: $(VENV)/.dev
	$(BIN)/python -m standalone --variant=basic --formats=tree
	$(BIN)/python -m standalone --arch=arm64
	$(BIN)/python -m pytest -q $(ARGS) tests/distribution/arm64/check_*.py

# The tests of code that calls a dependency, with its lowest allowed version.
lowest: $(LOWEST)/.dev
	$(LOWEST)/bin/python $(PYTEST) -m 'not long' $$(grep ^tests tests/lowest.txt)

$(LOWEST)/.dev: $(VENV)/.dev
	$(BIN)/uv venv --quiet --clear --python "$$(command -v $(PYTHON))" $(LOWEST)
	$(BIN)/uv pip install --quiet --python $(LOWEST)/bin/python \
	  --resolution lowest-direct --editable . --group dev
	touch $@

# A newer Python's ssl module can have stricter defaults.
TLS_TESTS = $(shell find tests/unit -name 'test_*tls*.py' -o -name 'test_outbound*.py' \
	-o -name test_agent_https.py -o -name test_proxies.py | sort)

newest: $(VENV)/.dev
	$(BIN)/uv venv --quiet --clear --python $(NEWEST_PYTHON) $(NEWEST)
	$(BIN)/uv pip install --quiet --python $(NEWEST)/bin/python --editable . --group dev
	$(NEWEST)/bin/python tests/run_fast.py 1 $(ARGS)
	$(NEWEST)/bin/python $(PYTEST) $(TLS_TESTS)

# The files whose types can differ between systems.
SYSTEM_MODULES := ctypes|errno|fcntl|mmap|os|psutil|resource|select|selectors|signal|socket|subprocess
SYSTEM_TYPED = $(shell grep -rlE --include='*.py' server client support tools \
	-e '^ *(import|from) ($(SYSTEM_MODULES))\b' -e 'sys\.platform|_unix_|time\.(clock_|CLOCK_|tzset)')
# Test agents and the Raft log need POSIX.
WINDOWS_TYPED = $(filter-out server/pyconsul/testing/% server/pyconsul/net/disk/%,$(SYSTEM_TYPED))

lint: $(VENV)/.dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/pyright
	@echo pyright --pythonplatform Darwin
	@$(BIN)/pyright --pythonplatform Darwin $(SYSTEM_TYPED)
	@echo pyright --pythonplatform Windows
	@$(BIN)/pyright --pythonplatform Windows $(WINDOWS_TYPED)

format: $(VENV)/.dev
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

# Regenerates the reference pages that come from the source code.
docs: $(VENV)/.dev
	$(BIN)/python docs/generate.py

docs-site: $(VENV)/.dev
	$(BIN)/python docs/build_site.py

bench: $(VENV)/.dev
	$(SCRIPT) tests/bench/run.py $(ARGS)

$(VENV)/.fuzz $(VENV)/.mutate: $(VENV)/.%: $(VENV)/.dev
	$(BIN)/python -m pip install --quiet --group $*
	touch $@

mutate: $(VENV)/.mutate
	$(BIN)/python tests/mutate.py $(MODULE) $(ARGS)

soak: THOROUGH = --thorough
soak: $(VENV)/.fuzz
	$(SCRIPT) tests/simulation/soak_doors.py
	$(SCRIPT) tests/simulation/fuzz_parsers.py
	$(SCRIPT) tests/simulation/acl_writes.py
	$(BIN)/python -m pytest -q -n $(WORKERS) --scale=$(SCALE) tests
	$(CONFORMANCE) --agent follower
	$(CONFORMANCE) --agent follower --area=acl --area=acl-enforce
	$(CONFORMANCE) --agent client --area=acl --area=acl-enforce
	$(SCRIPT) tests/simulation/autopilot_sim.py
	$(SCRIPT) tests/simulation/mixed_histories.py
	$(SCRIPT) tests/simulation/soak.py $(ARGS)
	$(SCRIPT) tests/bench/churn.py
	$(SCRIPT) tests/bench/freshness.py --against none
	$(MAKE) compare ARGS=
	$(MAKE) test-dist-full

# Each file in tests/bench describes its measurement in its first lines.
$(BENCHMARKS): bench-%: $(VENV)/.dev
	$(SCRIPT) tests/bench/$*.py $(ARGS)

bench-client: $(VENV)/.dev
	$(SCRIPT) tests/bench/python_client.py

bench-client-restart: $(VENV)/.dev
	$(SCRIPT) tests/bench/client_restart.py $(ARGS)

bench-restart-pauses: $(VENV)/.dev
	$(SCRIPT) tests/bench/restart_pauses.py $(ARGS)

bench-cluster: $(VENV)/.dev
	$(SCRIPT) tests/bench/three_servers.py $(ARGS)

# PYTHONPATH would slow down the imports that this benchmark measures.
bench-startup: $(VENV)/.dev
	$(BIN)/python tests/bench/startup.py $(ARGS)

bench-large-mesh: $(VENV)/.dev
	$(SCRIPT) tests/bench/large_mesh.py $(ARGS)

bench-mesh: $(VENV)/.dev
	$(SCRIPT) tests/bench/mesh.py $(ARGS)
	$(SCRIPT) tests/bench/envoys.py
	$(SCRIPT) tests/bench/agentless.py

clean:
	rm -rf .python $(VENV) .venv-* .pytest_cache .ruff_cache build dist
