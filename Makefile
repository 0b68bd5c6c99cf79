# What one does with a clone. Everything real happens in cargo, `keelson` and the scripts named here.

TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),$(CURDIR)/target)
# The folder of the local cluster.
DIR ?= $(CURDIR)/.keelson
NODES ?= 1
CONTROL_PLANES ?= 1
# How `make up` builds; PROFILE=release for a cluster as fast as an installed one.
PROFILE ?= quick
KEELSON := $(TARGET)/$(PROFILE)/keelson

.PHONY: help up down status build packages test test-kernel test-upgrade simulate judge rivals beside chaos verify fix bench

help:
	@echo 'make up       a cluster on this machine with a sample on it (NODES=1 CONTROL_PLANES=1 DIR=.keelson PROFILE=quick)'
	@echo 'make down     end it; nothing of it is left'
	@echo 'make status   what runs, and how it is'
	@echo 'make packages Debian packages, and an archive of them, in target/packages'
	@echo 'make test     all tests'
	@echo 'make test-kernel  the one of a machine with cgroup v2, in qemu'
	@echo 'make test-upgrade  the one from the first release to this version and back'
	@echo 'make simulate the store in a model of its world, with new seeds for MINUTES=10'
	@echo 'make judge    Kubernetes'"'"' own API server and ours are asked the same, with new objects each time (LIVES=20000 SEED=...)'
	@echo 'make rivals   Kubernetes'"'"' own manager and scheduler and ours do the same work, and what they leave is compared (ONLY=all or a name)'
	@echo 'make beside   Kubernetes'"'"' own kubelet and kube-proxy beside ours, with new pods and services each time (ROUNDS=40 SEED=...)'
	@echo 'make chaos    five nodes at work, and one fault after another (ROUNDS=200 SEED=...)'
	@echo 'make verify   format, lints, dependencies: looks only'
	@echo 'make fix      format and lints: mends what it can'
	@echo 'make bench    figures, with the method beside each'

build:
	cargo build --release --locked

packages:
	deploy/install-packages packages
	$(MAKE) --no-print-directory build
	deploy/packages/build $(TARGET)/release $(TARGET)/packages

up:
	deploy/install-packages run
	cargo build --profile $(PROFILE) --locked
	$(KEELSON) local up --dir $(DIR) --nodes $(NODES) --control-planes $(CONTROL_PLANES)
	deploy/samples/web.sh $(KEELSON) $(DIR)
	@echo 'export KUBECONFIG=$(DIR)/pki/admin.kubeconfig'

down:
	@if [ -x $(KEELSON) ]; then $(KEELSON) local down --dir $(DIR); else cargo run --profile $(PROFILE) --locked -p keelson -- local down --dir $(DIR); fi

status:
	@$(KEELSON) local status --dir $(DIR)

# The tests start the daemons as programs, so these are built first: together with the tests, or the features of the dependencies differ and all of
# them are compiled once more.
test:
	deploy/install-packages test
	cargo build --workspace --bins --tests --locked
	cargo nextest run --workspace --locked --no-fail-fast

# Debian's own kernel under software emulation takes up to twenty minutes, so `make test` leaves it out.
test-kernel:
	deploy/install-packages kernel
	cargo build --workspace --bins --tests --locked
	cargo test --workspace --locked --test systemd -- --ignored own_kernel

# The first release is built once, which takes long and needs the whole history: `git fetch --unshallow` brings it.
test-upgrade:
	deploy/install-packages test
	cargo build --workspace --bins --tests --locked
	cargo test --workspace --locked --test systemd -- --ignored first_release

# One seed again: SIMULATION_SEED=<number> make simulate.
simulate:
	SIMULATION_MINUTES=$(or $(MINUTES),10) cargo test --workspace --locked --profile simulation --test members -- --nocapture

# A third of the scenarios if nothing is named, by KEELSON_RIVALS_SEED.
rivals:
	cargo build --workspace --bins --tests --locked
	KEELSON_RIVALS=$(ONLY) cargo test --workspace --locked --test rivals -- --ignored --nocapture

# Five requests a life, some 3,000 lives in ten minutes. A difference says how to see it again.
LIVES ?= 20000
SEED ?= $(shell date +%s)
judge:
	cargo build --workspace --bins --tests --locked
	KEELSON_JUDGE_SEED=$(SEED) KEELSON_JUDGE_LIVES=$(LIVES) cargo test --workspace --locked --test judge -- --nocapture --test-threads=1

beside:
	cargo build --workspace --bins --tests --locked
	KEELSON_BESIDE_SEED=$(SEED) KEELSON_BESIDE_ROUNDS=$(or $(ROUNDS),40) cargo test --workspace --locked --test cluster -- kubernetes_own --nocapture --test-threads=1

# Five rounds a minute. Each prints its seed.
chaos:
	deploy/install-packages test
	cargo build --workspace --bins --tests --locked
	KEELSON_CHAOS_SEED=$(SEED) KEELSON_CHAOS_ROUNDS=$(or $(ROUNDS),200) cargo test --workspace --locked --test chaos -- --nocapture

verify:
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked -- -D warnings
	.ci/lint-scripts
	cargo test -q --locked -p keelson --test workspace

fix:
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

bench:
	cargo build --release --locked --workspace
	$(TARGET)/release/bench
