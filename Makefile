# Entry points for a clone. The work is done by cargo, `keelson` and the test runner in .ci/runner.

TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),$(CURDIR)/target)
# The directory of the local cluster.
DIR ?= $(CURDIR)/.keelson
NODES ?= 1
CONTROL_PLANES ?= 1
# How `make up` builds; PROFILE=release for a cluster as fast as an installed one.
PROFILE ?= quick
KEELSON := $(TARGET)/$(PROFILE)/keelson
# The suites with local clusters need more speed than `quick` has.
SUITE_PROFILE := $(if $(filter quick,$(PROFILE)),suite,$(PROFILE))
COMMIT = $(shell git rev-parse HEAD 2>/dev/null)
RUNNER := PYTHONPATH=.ci python3 -B -m runner
# The conformance and ecosystem suites install their tools with the runner.
SUITE := PYTHONPATH=.ci:integration-tests:integration-tests/upstream python3 -B -m
TOOLS_DIR := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/keelson/tools

.PHONY: help up down status build packages release python test test-unit test-full test-affected test-tools conformance verify fix generate docs bench
.PHONY: test-kernel test-upgrade simulate judge rivals beside chaos conformance-gateway test-ecosystem qualify qualify-report

help:
	@echo 'make up          start a local cluster with a sample application (NODES=1 CONTROL_PLANES=1 DIR=.keelson PROFILE=quick)'
	@echo 'make down        stop the local cluster and delete its data'
	@echo 'make status      show the nodes and daemons of the local cluster'
	@echo 'make packages    build Debian packages and an archive of them in target/packages'
	@echo 'make release     build and sign a release for amd64 and arm64 (KEY=FILE OUTPUT=target/publish)'
	@echo 'make test        install the test tools, lint, and run the main test suite (needs root)'
	@echo 'make test-unit   run the unit tests (no root)'
	@echo 'make test-full   run the long suites, or one with PART=; CONTRIBUTING.md lists the parts (FILTER= SEED= CASES= ONLY=)'
	@echo 'make test-affected  run the long suites that the changes since BASE=HEAD affect (LIST=1 only names them)'
	@echo 'make test-ecosystem  run third-party operators and add-ons on local clusters (ONLY=)'
	@echo 'make test-tools  install the third-party tools of make test, or those in TOOLS='
	@echo 'make conformance run the Kubernetes conformance suite on a local cluster (PART= FOCUS=)'
	@echo 'make conformance-gateway  run the Gateway API conformance suite on a local cluster (FOCUS=)'
	@echo 'make qualify     run every suite on this commit, or those in PART=, and resume an earlier run'
	@echo 'make qualify-report  print the table of make qualify'
	@echo 'make generate    regenerate the schema and feature gate tables from the Kubernetes Go modules'
	@echo 'make verify      check formatting, lints, types and dependencies'
	@echo 'make fix         format the Rust code and apply the fixes that clippy suggests'
	@echo 'make docs        build the manual as a searchable site in target/book'
	@echo 'make bench       run the benchmarks beside upstream Kubernetes and nginx (ONLY=)'

build:
	KEELSON_COMMIT=$(COMMIT) cargo build --release --locked

packages:
	deploy/install-packages packages
	KEELSON_COMMIT=$(COMMIT) cargo build --profile dist --locked
	deploy/packages/build $(TARGET)/dist $(TARGET)/packages

OUTPUT ?= $(TARGET)/publish
MACHINES ?= x86_64 aarch64
release:
	@test -r "$(KEY)" || { echo 'KEY= must name the signing key; see docs/reference/releasing.md' >&2; exit 2; }
	@git diff --quiet HEAD || { echo 'commit your changes first: a release names its commit' >&2; exit 2; }
	deploy/install-packages release
	deploy/packages/release --check-key "$(KEY)"
	for machine in $(MACHINES); do deploy/packages/compile $(TARGET) $$machine || exit; done
	deploy/packages/release "$(KEY)" "$(OUTPUT)" $(MACHINES:%=$(TARGET)/%-unknown-linux-gnu/dist)

up:
	@deploy/plan-build "$(PROFILE)" "$(TARGET)"
	deploy/install-packages run
	cargo build --profile $(PROFILE) --locked
	$(KEELSON) local up --dir $(DIR) --nodes $(NODES) --control-planes $(CONTROL_PLANES)
	deploy/samples/web.sh $(KEELSON) $(DIR)
	@echo 'export KUBECONFIG=$(DIR)/pki/admin.kubeconfig'

down:
	@if [ -x $(KEELSON) ]; then $(KEELSON) local down --dir $(DIR); else cargo run --profile $(PROFILE) --locked -p keelson -- local down --dir $(DIR); fi

status:
	@$(KEELSON) local status --dir $(DIR)

# The runner's own interpreter; the runner installs everything else.
python:
	@command -v python3 >/dev/null || deploy/install-packages unit

ifdef SEED
export KEELSON_SEED := $(SEED)
endif
ifneq ($(CASES)$(LIVES)$(ROUNDS),)
export KEELSON_CASES := $(or $(CASES),$(LIVES),$(ROUNDS))
endif
ifneq ($(filter-out all,$(ONLY)),)
export KEELSON_SCENARIOS := $(ONLY)
endif
ifdef MINUTES
export SIMULATION_MINUTES := $(MINUTES)
endif
export KEELSON_BUILD_PROFILE := $(PROFILE)
export KEELSON_FOCUS = $(value FOCUS)
export KEELSON_FILTER = $(value FILTER)

test: python
	@deploy/plan-build test "$(TARGET)"
	@$(RUNNER) test

test-unit: python
	@deploy/plan-build unit "$(TARGET)"
	@$(RUNNER) unit

test-full: python
	@$(RUNNER) full $(PART)

test-affected: python
	@PYTHONPATH=.ci python3 -B -m runner.affected $(if $(LIST),--list) $(BASE)

test-tools: python
	@$(RUNNER) install $(TOOLS)

verify: python
	@$(RUNNER) verify

# The store's simulation in an optimised build, which runs many times more seeds than the part seeds-simulation. To repeat one: SIMULATION_SEED=N make simulate.
simulate:
	SIMULATION_MINUTES=$(or $(MINUTES),10) cargo test --workspace --locked --profile simulation --test members -- --nocapture

# Aliases for parts of test-full. The last three take new seeds.
test-kernel: PART = kernel
test-upgrade: PART = upgrade
rivals: PART = differential
rivals: FILTER = test(/^controllers::/)
judge: PART = seeds-api
beside: PART = differential
beside: FILTER = test(/^node::/)
beside: export KEELSON_CASES ?= 40
chaos: PART = chaos
chaos: export KEELSON_CASES ?= 200
beside chaos: export KEELSON_SEED ?= $(shell date +%s)
test-kernel test-upgrade rivals judge beside chaos: python
	@$(RUNNER) full $(PART)

conformance: python
	cargo build --profile $(SUITE_PROFILE) --locked
	@$(SUITE) conformance --programs $(TARGET)/$(SUITE_PROFILE) $(PART)

conformance-gateway: python
	cargo build --profile $(SUITE_PROFILE) --locked
	@$(SUITE) conformance.gateway --programs $(TARGET)/$(SUITE_PROFILE)

test-ecosystem: python
	cargo build --profile $(SUITE_PROFILE) --locked
	@$(SUITE) ecosystem --programs $(TARGET)/$(SUITE_PROFILE) $(ONLY)

qualify: python
	@$(SUITE) qualify $(PART)

qualify-report: python
	@$(SUITE) qualify --report

# The schema table and the feature gate table, from the Kubernetes modules that integration-tests/upstream/go.mod pins.
generate: python
	@$(RUNNER) install go
	env -u GOROOT $(TOOLS_DIR)/go/root/bin/go run -C integration-tests/upstream ./generate $(CURDIR)

docs: python
	@$(RUNNER) install mdbook
	$(TOOLS_DIR)/mdbook/env/bin/mdbook build

fix:
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

# The build that packages ship. ONLY= selects benchmarks by name.
bench: export KEELSON_BENCH_RIVALS ?= $(TOOLS_DIR)/nginx-mainline/env
bench: python
	deploy/install-packages run
	@$(RUNNER) install coredns-optimized kubernetes-optimized kwok nginx-mainline
	cargo build --profile dist --locked --workspace --exclude workspace-hack --exclude growth-validator
	$(TARGET)/dist/bench $(ONLY)
