# `make help` lists the everyday targets. `make demo` and `make test` need only Rust, a C compiler and make.
# The other targets install their tools into target/, or say what is missing. .ci/run is the whole gate.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.NOTPARALLEL:
.PHONY: help help-all demo test test-large test-times test-build tools-test chart-test binary verify lint lint-rust fmt-check clippy docs features \
	peers-check deny advisories fix coverage fuzz fuzz-keep fuzz-unpack bench sim-check sim-accept sim-nightly \
	help-accept kill-loop lives deleting-load scale machines hostile attacker chaos leaders clients clients-python \
	frameworks clients-typescript eslint typescript-build typescript-types typescript-test \
	clients-test mypy ruff wheel dist dist-check arm-check explore explore-planted book book-test mdbook \
	release-check gate-test outside

export CARGO ?= cargo
export PATH := $(CURDIR)/target/tools/bin:$(PATH)
LOCKED := --locked
# cargo chooses the features of the dependencies by the packages that a command selects, and by
# whether it selects a test or an example. With this, they are those of the tests, and are reused.
SAME_FEATURES := --workspace --example set_to_get
SECONDS_PER_TARGET ?= 60
ROUNDS ?= 200
CHAOS_NODES ?= 50
# Many tests wait for processes, so there are two for each core at a time.
export RUST_TEST_THREADS ?= $(shell echo $$((2 * $$(getconf _NPROCESSORS_ONLN))))
BENCH ?= hot_path
BENCH_ARGS ?=
HOSTILE_ARGS ?=
CLIENTS_ARGS ?=
CLIENTS_FILES ?= clients/checks
PYTHON ?= python3

##@ Every day

# A line that begins with `##@` is the heading of a group. The first group has to fit on one screen.
LIST_TARGETS = awk -F ':.*\#\# ' -v groups=$(1) \
	'/^\#\#@ / { if (++group > groups) exit; printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
	/^[a-z0-9-]+:.*\#\# / { printf "  make %-$(2)s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

help: ## Prints this list.
	@$(call LIST_TARGETS,1,14)

help-all: ## Lists all targets: more tests, labs, benchmarks, packages.
	@$(call LIST_TARGETS,99,21)

# `cargo install --path` leaves its binary in the target folder. The demo takes that one, unless a
# source has changed since. Only cargo notices an edit during the install, so it has the last word.
INSTALLED := $(or $(CARGO_TARGET_DIR),target)/release/knhk-mesh
SOURCES := Cargo.toml Cargo.lock .cargo crates deploy/grafana deploy/registry
demo: ## Shows values, a job and faults on seven nodes.
	@if [ -z "$${KNHK_MESH_BIN:-}" ] && [ -x "$(INSTALLED)" ]; then \
		changed=$$(find $(SOURCES) -name tests -prune -o -type f -newer "$(INSTALLED)" -print | sed -n 1p); \
		if [ -z "$$changed" ]; then \
			$(CARGO) build $(LOCKED) --release -p knhk-mesh-cli; \
			exec demo/run "$(INSTALLED)"; \
		fi; \
		echo "demo: $$changed has changed since the install, so this uses a debug build"; \
	fi; \
	$(BUILD_BINARY); \
	demo/run "$${KNHK_MESH_BIN:-$${CARGO_TARGET_DIR:-target}/debug/knhk-mesh}"

# Only T on the command line is a filter, so that a variable of the shell leaves out no test.
test: ## Runs the Rust tests; T=FILTER selects them by name.
ifeq ($(origin T),command line)
	@set -f; .ci/test --only $$T
else
	@.ci/test
endif

lint: fmt-check deny clippy docs ## Runs rustfmt, cargo-deny, clippy and rustdoc; LINT_RUST.
	@echo "make lint: all passed"

fix: ## Formats, and applies what clippy can repair.
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

verify: test lint ## Runs test and lint.

MDBOOK := mdbook-0.5.2
mdbook:
	@.ci/install $(MDBOOK)

book: mdbook ## Builds and checks the manual in target/book; needs Python.
	@MDBOOK=$(MDBOOK) $(PYTHON) -B -m release.book

book-test: mdbook
	MDBOOK=$(MDBOOK) $(PYTHON) -B -m unittest -q release.book.test_book labs.bench.test_chart labs.bench.test_comparison

help-accept: ## Accepts changed help texts of the command line.
	UPDATE_EXPECTED=1 .ci/test --only --crate cli every_help_text
	@git diff --stat -- crates/cli/tests/help

release-check: ## Runs large sizes and long searches; SEED=N repeats a run.
	@MAKEFLAGS= $(if $(filter command line,$(origin SEED)),RELEASE_SEED='$(SEED)') .ci/run --release

##@ More tests and checks

test-large: ## Runs the large sizes and long waits of the Rust tests; part of release-check.
	@.ci/test --large

test-times: ## Lists the tests by their CPU time.
	@.ci/test --times

test-build:
	$(CARGO) test $(LOCKED) --workspace --tests --no-run

BUILD_BINARY = [ -n "$${KNHK_MESH_BIN:-}" ] || $(CARGO) build $(LOCKED) $(SAME_FEATURES) --bin knhk-mesh
binary:
	@$(BUILD_BINARY)

gate-test:
	$(PYTHON) -B -m unittest -q release.gate.test_run release.gate.test_builds release.gate.test_coverage

tools-test: ## Runs the tests that need curl, git, Git LFS, promtool and prometheus.
	@.ci/install curl git git-lfs prometheus
	$(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored branches:: with_curl operations::prom

chart-test: ## Lints and renders the Helm chart; needs helm.
	$(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored chart::

machines: ## Runs the tests in network namespaces, which need root; TIMED=1 also enforces their time limits.
	$(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored --nocapture three_machines:: namespaces::

coverage: ## Prints the line coverage of each crate, and fails if a library is below 95 %.
	@.ci/coverage

# The lints use the oldest supported Rust, which checks that promise without a further build.
LINT_RUST ?= $(shell sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
LINT_PATH = PATH="$(CURDIR)/target/tools/rust-$(LINT_RUST)/bin:$$PATH"
# All lints compile with clippy's driver, so that each reuses the results of the others. They have a
# target folder of their own, because cargo locks it, and they optimise no macro or build script.
LINT_CARGO = $(LINT_PATH) RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings \
	CARGO_TARGET_DIR=target/lint CARGO_INCREMENTAL=0 cargo --config 'profile.dev.package."*".opt-level=0'

lint-rust:
	@.ci/install rust-$(LINT_RUST)

fmt-check:
	$(CARGO) fmt --all --check

clippy: lint-rust
	$(LINT_CARGO) check $(LOCKED) --workspace --all-targets --keep-going

# rustdoc checks links and markup.
docs: lint-rust
	RUSTDOCFLAGS=-Dwarnings $(LINT_CARGO) doc $(LOCKED) $(SAME_FEATURES) --lib --no-deps --keep-going

# The library with its default features, with none, and with all but `queues`; then the command
# without its default ones. object_store stays in that build, because 35 crates would be checked
# again without it.
features: lint-rust ## Checks the builds without default features; part of release-check.
	$(LINT_CARGO) check $(LOCKED) -p knhk-mesh --lib
	$(LINT_CARGO) check $(LOCKED) -p knhk-mesh --lib --no-default-features
	$(LINT_CARGO) check $(LOCKED) -p knhk-mesh -p knhk-mesh-telemetry --lib --no-default-features \
		--features knhk-mesh/authority,knhk-mesh/opentelemetry,knhk-mesh/parallel-hashes
	$(LINT_CARGO) check $(LOCKED) $(SAME_FEATURES) --bin knhk-mesh --no-default-features --features object_store/ring

peers-check: ## Checks that bench-peers builds with its lock file; part of release-check.
	cd labs/bench/peers && $(CARGO) check $(LOCKED)

outside: binary ## Runs the library in a new crate, with the newest dependencies; part of release-check.
	KNHK_MESH_BIN="$${KNHK_MESH_BIN:-$(abspath $(or $(CARGO_TARGET_DIR),target))/debug/knhk-mesh}" $(PYTHON) -B -m release.outside

deny:
	@.ci/install cargo-deny
	$(CARGO) deny $(LOCKED) check --hide-inclusion-graph bans licenses sources

# It is no part of the gate, because it needs github.com, and its result changes without a commit.
advisories: ## Checks the dependencies against RustSec's database; run it before each release.
	@.ci/install cargo-deny
	$(CARGO) deny $(LOCKED) check --hide-inclusion-graph advisories

##@ Simulations and fault tests

sim-check: ## Compares small simulations with their baseline; part of test.
	.ci/test --only --crate sim baseline

sim-accept: ## Stores the current figures as the new baseline.
	UPDATE_EXPECTED=1 .ci/test --only --crate sim baseline
	@git diff --stat -- crates/sim/tests/baseline.json

sim-nightly: SEEDS ?= 1000
sim-nightly: ## Runs all scenarios, and SEEDS (1000) random ones, on all cores.
	$(CARGO) run $(LOCKED) --release -p knhk-mesh-sim --example nightly -- --files --seeds $(SEEDS)

# Only the command line sets an option, because a shell may have variables such as JOBS or SEED.
explore_option = $(if $(filter command line,$(origin $(1))),--$(2)='$($(1))')
# A search by time is worth the optimised build. A few seeds use that of the tests.
explore_given = $(filter command line,$(foreach name,$(1),$(origin $(name))))
EXPLORE_PROFILE := $(if $(call explore_given,PROFILE),$(PROFILE),$(if $(call explore_given,SEED SEEDS),dev,explore))
explore: ## Searches for faults in simulated meshes; MINUTES (5), SEEDS, FROM, FOCUS, JOBS, FAILURES, PROFILE, OUTPUT=json. SEED=N replays one.
	$(if $(filter dev explore,$(EXPLORE_PROFILE)),,$(error PROFILE is dev or explore))
	@$(CARGO) build $(LOCKED) --profile $(EXPLORE_PROFILE) --example explore \
		$(if $(filter dev,$(EXPLORE_PROFILE)),$(SAME_FEATURES),--package knhk-mesh-explore)
	@EXPLORE_PROFILE=$(EXPLORE_PROFILE) "$${CARGO_TARGET_DIR:-target}/$(EXPLORE_PROFILE:dev=debug)/examples/explore" \
		$(call explore_option,SEED,seed) $(call explore_option,FOCUS,focus) \
		$(call explore_option,MINUTES,minutes) $(call explore_option,SEEDS,seeds) \
		$(call explore_option,FROM,from) $(call explore_option,JOBS,jobs) \
		$(call explore_option,FAILURES,failures) $(call explore_option,OUTPUT,output)

explore-planted: ## Plants faults, one at a time, and checks that explore finds them; FAULT, SEEDS (100), FROM (1).
	@crates/explore/plant $(FAULT)

deleting-load: ## Deletes 10,000 and 100,000 keys a day beside killed runners, in virtual time.
	.ci/test --only --crate explore deleting_load:: --ignored

chaos: ## Runs whole nodes with faults in virtual time; CHAOS_NODES (50, at most 1,000), CHAOS_SEED (1).
	CHAOS_NODES=$(CHAOS_NODES) .ci/test --only --crate mesh chaos

leaders: ## Kills leaders 100 times, and prints how long the failovers take; part of test with fewer.
	FAILOVERS=100 .ci/test --only --crate mesh leaders::

kill-loop: ## Kills three processes ROUNDS (200) times while they write; part of test with fewer rounds.
	KILL_ROUNDS=$(ROUNDS) $(CARGO) test $(LOCKED) --workspace --test cli_tests kill_loop -- --nocapture

lives: ## Lets 300 ephemeral processes come and go, and 10,000 in virtual time; needs an idle machine.
	.ci/test --only --crate cli life::three_hundred --ignored
	$(CARGO) run $(LOCKED) --release -p knhk-mesh-sim --example lives

hostile: ## Checks what a hostile node can make another one store, send and compute; HOSTILE_ARGS="-o json".
	$(CARGO) run $(LOCKED) --release -p knhk-mesh --example hostile -- $(HOSTILE_ARGS)
attacker: hostile

##@ Fuzzing

# The report of a crash needs the symbols.
fuzz fuzz-keep: export CARGO_PROFILE_RELEASE_STRIP := false
fuzz: fuzz-unpack ## Runs every fuzz target for SECONDS_PER_TARGET (60) seconds.
	@if ! command -v cargo-fuzz >/dev/null; then \
		echo "fuzz: cargo-fuzz is missing; to install: cargo install cargo-fuzz --locked"; exit 1; \
	fi
	$(CARGO) fuzz build -s none --features engine
	@for target in $$($(CARGO) fuzz list); do \
		echo "fuzz: $$target, $(SECONDS_PER_TARGET) s"; \
		mkdir -p "fuzz/found/$$target" "fuzz/corpus/$$target"; \
		$(CARGO) fuzz run -s none --features engine "$$target" "fuzz/found/$$target" "fuzz/corpus/$$target" "fuzz/seeds/$$target" -- \
			-max_total_time=$(SECONDS_PER_TARGET) -max_len=4096 -print_final_stats=1 || exit 1; \
	done

fuzz-unpack: ## Unpacks the archives of fuzz/corpus into folders beside them.
	@for archive in fuzz/corpus/*.tar.gz; do tar -xzf "$$archive" -C fuzz/corpus; done

# The name of an input is its hash, so an archive with the same names is left as it is.
fuzz-keep: fuzz-unpack ## Adds the inputs of `make fuzz` that reach new code to the archives of fuzz/corpus.
	@for target in $$($(CARGO) fuzz list); do \
		mkdir -p "fuzz/found/$$target" "fuzz/corpus/$$target"; \
		$(CARGO) fuzz run -s none --features engine "$$target" "fuzz/corpus/$$target" "fuzz/found/$$target" "fuzz/seeds/$$target" -- -merge=1 || exit 1; \
		archive="fuzz/corpus/$$target.tar.gz"; \
		inputs=$$(cd fuzz/corpus && find "$$target" -type f | LC_ALL=C sort); \
		if [ -f "$$archive" ] && [ "$$inputs" = "$$(tar -tzf "$$archive")" ]; then continue; fi; \
		[ -n "$$inputs" ] || continue; \
		tar -czf "$$archive.new" --owner=0 --group=0 --numeric-owner -C fuzz/corpus -T - <<<"$$inputs"; \
		mv "$$archive.new" "$$archive"; \
		echo "fuzz-keep: renewed $$archive"; \
	done

##@ Python and TypeScript clients

clients-python: target/clients/requirements.txt
target/clients/requirements.txt: clients/checks/requirements.txt
	$(PYTHON) -m venv target/clients
	target/clients/bin/pip install --quiet --disable-pip-version-check --no-compile -r $<
	cp $< $@

TYPESCRIPT := clients/typescript
clients-typescript: $(TYPESCRIPT)/node_modules/.installed
$(TYPESCRIPT)/node_modules/.installed: $(TYPESCRIPT)/package.json
	cd $(TYPESCRIPT) && npm run --silent tools
	touch $@

eslint: clients-typescript ## Lints all JavaScript and TypeScript, or ESLINT_FILES.
	$(TYPESCRIPT)/node_modules/.bin/eslint --max-warnings 0 $(or $(ESLINT_FILES),.)

TYPESCRIPT_TESTS ?= *
GENERATE_TYPES = node $(TYPESCRIPT)/scripts/generate-types.js "$${KNHK_MESH_BIN:-target/debug/knhk-mesh}"
typescript-build: clients-typescript
	cd $(TYPESCRIPT) && npm run --silent build

typescript-types: binary clients-typescript ## Generates the types of the TypeScript client from the OpenAPI document.
	$(GENERATE_TYPES) $(TYPESCRIPT)/src/schema.ts

# A copy of the source has to compile with today's types too, which may have more than it knows.
typescript-test: binary typescript-build ## Type-checks and tests the TypeScript client; TYPESCRIPT_TESTS=restart.
	rm -rf target/typescript && mkdir -p target/typescript
	cp -r $(addprefix $(TYPESCRIPT)/,src package.json tsconfig.json) target/typescript
	ln -s $(abspath $(TYPESCRIPT))/node_modules target/typescript
	$(GENERATE_TYPES) target/typescript/src/schema.ts
	$(TYPESCRIPT)/node_modules/.bin/tsc --noEmit -p target/typescript
	node --test --test-concurrency=4 --test-reporter=spec $(TYPESCRIPT)/test/$(TYPESCRIPT_TESTS).test.js

clients: clients-python clients-typescript ## Installs what clients-test needs into target/clients; needs Python 3.10 or newer, and npm.
	npm install --silent --no-audit --no-fund --prefix target/clients axe-core@4
	command -v chromium >/dev/null || target/clients/bin/playwright install chromium

clients-test: binary ## Checks HTTP, MCP, Python, TypeScript and the page from outside; CLIENTS_ARGS="-k mcp".
	@[ -x target/clients/bin/pytest ] || { echo "clients-test: run 'make clients' first"; exit 1; }
	target/clients/bin/pytest $(CLIENTS_FILES) $(CLIENTS_ARGS)

FRAMEWORKS := langgraph openai_agents crewai
target/frameworks/%/requirements.txt: labs/frameworks/%.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r $<
	cp $< $@

frameworks: binary $(FRAMEWORKS:%=target/frameworks/%/requirements.txt) ## Runs the guide's lines for LangGraph, the OpenAI Agents SDK and CrewAI; needs root.
	for name in $(FRAMEWORKS); do \
		labs/frameworks/run $${KNHK_MESH_BIN:-target/debug/knhk-mesh} target/frameworks/$$name $$name; done

mypy: clients-python ## Checks the types of the Python client, the labs and the release tools.
	target/clients/bin/mypy --strict --cache-dir target/mypy clients/python/src/knhk_mesh
	MYPYPATH=clients/python/src target/clients/bin/mypy --strict --cache-dir target/mypy --exclude /test_ labs release

ruff: clients-python ## Lints the Python files that ruff.toml does not leave out, and checks their format.
	target/clients/bin/ruff check
	target/clients/bin/ruff format --check

##@ Packages

wheel: ## Builds the Python package into target/wheels, with a release build or KNHK_MESH_BIN in it.
	$(PYTHON) -m pip wheel --no-deps -w target/wheels ./clients/python

DIST ?= target/dist
DIST_PYTHON := target/dist-tools/bin/python -B
target/dist-tools/requirements.txt: release/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --no-compile -r $<
	cp $< $@

dist: target/dist-tools/requirements.txt ## Makes the packages for Linux and macOS in DIST (target/dist); TARGETS, PROFILE=dev, BINARY.
	@$(DIST_PYTHON) -m release.pack "$(DIST)" $(if $(BINARY),--binary "$(BINARY)") \
		$(addprefix --target ,$(TARGETS)) --profile $(or $(PROFILE),release)

arm-check: target/dist-tools/requirements.txt ## Runs the README with the packages of dist for Arm Linux, under qemu.
	@release/with-qemu $(DIST_PYTHON) -m release.check "$(DIST)" arm-archive arm-wheel

dist-check: target/dist-tools/requirements.txt ## Runs the README with each package of dist; CHECKS=quick, PROFILE=dev, TARGET_DIR.
	@$(DIST_PYTHON) -m release.check "$(DIST)" $(CHECKS) --profile $(or $(PROFILE),release) \
		--target-dir "$(or $(TARGET_DIR),target/dist-check)"

##@ Benchmarks in one process

bench: ## Measures the cost of a record; BENCH (hot_path), BENCH_ARGS (--json).
	$(CARGO) bench $(LOCKED) -p knhk-mesh-core --features parallel-hashes --bench $(BENCH) -- $(BENCH_ARGS)

scale: ## Runs whole nodes in virtual time, for docs/internals/specification.md; SCALE="fleet [NODES]", "claims [REGION]", or either with --help.
	$(CARGO) run $(LOCKED) --release -p knhk-mesh-cli --example scale -- $(or $(SCALE),claims)

include labs/labs.mk release/compat.mk
