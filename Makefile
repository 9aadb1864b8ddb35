# `make help` lists the targets. `make test` needs Rust, a C compiler and make. It reports and skips
# checks whose tools are missing.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.NOTPARALLEL:
.PHONY: help test verify fmt-check unit docs deny fix coverage fuzz fuzz-keep fuzz-unpack bench \
	sim-check sim-accept sim-nightly help-accept kill-loop lives machines hostile attacker chaos \
	leaders clients clients-python clients-typescript clients-test mypy ruff wheel binary \
	compat compat-api compat-python compat-upgrade last-release

CARGO ?= cargo
# All steps use the same profile and flags, so that nothing is built twice.
LOCKED := --locked
# All crates except the fuzz targets, which are only tested with their seeds.
SHIPPED := --workspace --exclude knhk-mesh-fuzz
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
# The commit of the last release; docs/COMPATIBILITY.md says how the next one is added.
RELEASE := a472501b

help: ## Prints this list.
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

test: fmt-check unit docs deny ## Runs all checks that need only Rust; .ci/run adds the others.
	@echo "make test: all passed"

verify: test ## Does the same as test.

fmt-check:
	$(CARGO) fmt --all --check

# clippy-driver is rustc with clippy's checks. With a separate run of clippy, all crates would be
# compiled twice.
unit binary machines compat-upgrade: export RUSTC_WORKSPACE_WRAPPER := clippy-driver
unit binary machines compat-upgrade: export CLIPPY_ARGS := -Dwarnings
unit:
	$(CARGO) test $(LOCKED) $(SHIPPED) --lib --bins --tests
	$(CARGO) build $(LOCKED) $(SHIPPED) --examples --benches
	$(CARGO) test $(LOCKED) --workspace --example seeds
	$(CARGO) test $(LOCKED) $(SHIPPED) --doc
# The library without features, as most applications use it.
	$(CARGO) check $(LOCKED) -p knhk-mesh --lib

# With an example, cargo chooses the features that the tests have, and builds nothing again.
THE_BINARY := $(SHIPPED) --bin knhk-mesh --example set_to_get
binary:
	@[ -n "$${KNHK_MESH_BIN:-}" ] || $(CARGO) build $(LOCKED) $(THE_BINARY)

docs:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(LOCKED) $(SHIPPED) --no-deps

deny:
	@if ! command -v cargo-deny >/dev/null; then \
		echo "deny: skipped: cargo-deny is not installed (cargo install cargo-deny --locked)"; \
	elif GIT_TERMINAL_PROMPT=0 $(CARGO) deny $(LOCKED) fetch db >/dev/null 2>&1; then \
		$(CARGO) deny $(LOCKED) check --hide-inclusion-graph; \
	else \
		$(CARGO) deny $(LOCKED) check --hide-inclusion-graph bans licenses sources; \
		echo "deny: skipped: the advisories, because their database is not reachable"; \
	fi

fix: ## Formats, and applies what clippy can repair.
	$(CARGO) clippy $(SHIPPED) --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

sim-check: ## Compares small simulations with their baseline; part of test.
	$(CARGO) test $(LOCKED) -p knhk-mesh-sim --test all baseline

sim-accept: ## Stores the current figures as the new baseline.
	UPDATE_EXPECTED=1 $(CARGO) test $(LOCKED) -p knhk-mesh-sim --test all baseline
	@git diff --stat -- crates/sim/tests/baseline.json

kill-loop: ## Kills three processes ROUNDS (200) times while they write; part of test with fewer rounds.
	KILL_ROUNDS=$(ROUNDS) $(CARGO) test $(LOCKED) -p knhk-mesh-cli --test all kill_loop -- --nocapture

lives: ## Lets 300 ephemeral processes come and go, and 10,000 in virtual time; needs an idle machine.
	$(CARGO) test $(LOCKED) -p knhk-mesh-cli --test all life::three_hundred -- --ignored --nocapture
	$(CARGO) run $(LOCKED) --release -p knhk-mesh-sim --example lives

machines: ## Runs the tests in network namespaces, which need root; TIMED=1 also enforces their time limits.
	$(CARGO) test $(LOCKED) $(SHIPPED) --test all -- --include-ignored --nocapture three_machines:: namespaces::

chaos: ## Runs whole nodes with faults in virtual time; CHAOS_NODES (50, at most 1,000), CHAOS_SEED (1).
	CHAOS_NODES=$(CHAOS_NODES) $(CARGO) test $(LOCKED) -p knhk-mesh --test all chaos -- --nocapture

leaders: ## Checks 200 histories of claims under faults, and kills leaders 100 times; part of test with fewer.
	HISTORIES=200 FAILOVERS=100 RESTARTS=20 $(CARGO) test $(LOCKED) -p knhk-mesh --test all leaders:: -- --nocapture

hostile: ## Checks what a hostile node can make another one store, send and compute; HOSTILE_ARGS="-o json".
	$(CARGO) run $(LOCKED) --release -p knhk-mesh --example hostile -- $(HOSTILE_ARGS)
attacker: hostile

clients-python: target/clients/requirements.txt
target/clients/requirements.txt: clients/checks/requirements.txt
	$(PYTHON) -m venv target/clients
	target/clients/bin/pip install --quiet --disable-pip-version-check --no-compile -r $<
	cp $< $@

clients-typescript: target/typescript/package.json
target/typescript/package.json: clients/typescript/package.json
	mkdir -p $(@D) && cp $< $@
	npm install --silent --no-audit --no-fund --no-package-lock --ignore-scripts --prefix $(@D) || { rm $@; false; }

clients: clients-python clients-typescript ## Installs what clients-test needs into target/clients; needs Python 3.10 or newer, and npm.
	npm install --silent --no-audit --no-fund --prefix target/clients axe-core@4
	command -v chromium >/dev/null || target/clients/bin/playwright install chromium

clients-test: binary ## Checks HTTP, MCP, Python, TypeScript and the page from outside; CLIENTS_ARGS="-k mcp".
	@[ -x target/clients/bin/pytest ] || { echo "clients-test: run 'make clients' first"; exit 1; }
	target/clients/bin/pytest $(CLIENTS_FILES) $(CLIENTS_ARGS)

mypy: clients-python ## Checks the types of the Python client, the fault test, the network lab and the benchmarks.
	target/clients/bin/mypy --strict --cache-dir target/mypy clients/python/src/knhk_mesh
	target/clients/bin/mypy --strict --cache-dir target/mypy --exclude test_rules labs/faults labs/networks labs/cluster release
	MYPYPATH=clients/python/src target/clients/bin/mypy --strict --cache-dir target/mypy labs/bench/clients

ruff: clients-python ## Lints the Python files that ruff.toml does not leave out, and checks their format.
	target/clients/bin/ruff check
	target/clients/bin/ruff format --check

COMPAT := target/compat/$(RELEASE)
# A binary of the last release. If one is named, none is built.
RELEASED_BIN ?= $(COMPAT)/knhk-mesh
# The release has a target folder of its own, because cargo would take its crates for today's.
OF_THE_RELEASE := $(LOCKED) --manifest-path $(COMPAT)/source/Cargo.toml --target-dir $(COMPAT)/target
LIBRARIES := knhk_mesh knhk_mesh_core knhk_mesh_gateway knhk_mesh_sim knhk_mesh_telemetry
API := $(SHIPPED) --lib --no-deps --features knhk-mesh/authority,knhk-mesh/config-file

compat: compat-api compat-python compat-upgrade ## Tests against the last release; needs git history and Python.
	@echo "make compat: all passed"

last-release:
	@echo $(RELEASE)

$(COMPAT)/source:
	rm -rf $@.new && mkdir -p $@.new
	git archive $(RELEASE) | tar -x -C $@.new
	mv $@.new $@

# Gives the release copies of the dependencies that are built already.
define share_dependencies
mkdir -p $(COMPAT)/target/debug target/debug/{.fingerprint,build,deps}
tar -c -C target/debug --format=posix --exclude='*knhk*' --exclude='all-*' .fingerprint build deps \
	| tar -x -C $(COMPAT)/target/debug
endef

$(COMPAT)/knhk-mesh: | binary $(COMPAT)/source
	$(share_dependencies)
	RUSTC_WORKSPACE_WRAPPER= CARGO_INCREMENTAL=0 $(CARGO) build $(OF_THE_RELEASE) $(THE_BINARY)
	cp $(COMPAT)/target/debug/knhk-mesh $@

compat-upgrade: $(RELEASED_BIN) clients-python ## Replaces three processes of the last release one by one; RELEASED_BIN.
	RELEASED_BIN=$(abspath $(RELEASED_BIN)) $(CARGO) test $(LOCKED) $(SHIPPED) --test all -- --ignored compat::
	RELEASED_BIN=$(abspath $(RELEASED_BIN)) target/clients/bin/pytest clients/checks/test_python_talk.py -k last_release

compat-python: binary clients-python | $(COMPAT)/source ## Runs today's node with the released Python client.
	KNHK_MESH_BIN=$${KNHK_MESH_BIN:-target/debug/knhk-mesh} target/clients/bin/pytest \
		-o pythonpath=$(abspath $(COMPAT))/source/clients/python/src \
		$(addprefix $(COMPAT)/source/clients/checks/test_python,.py _tasks.py _files.py)

# Left to itself, cargo-semver-checks would build all dependencies again for each crate. It is shown
# today's hidden items as public ones, so that hiding a released item passes and changing it does not.
compat-api: export RUSTDOC := $(CURDIR)/.ci/rustdoc
compat-api: export RUSTDOCFLAGS := -Zunstable-options --output-format=json --cap-lints=allow \
	--document-private-items --document-hidden-items
compat-api: export PATH := $(CURDIR)/target/tools/bin:$(PATH)
compat-api: | $(COMPAT)/source ## Compares the Rust API with the released one.
	command -v cargo-semver-checks >/dev/null || CARGO_PROFILE_DEV_DEBUG=false \
		$(CARGO) install $(LOCKED) --debug --root target/tools cargo-semver-checks@^0.51
	$(CARGO) doc $(LOCKED) $(API)
	$(share_dependencies)
	$(CARGO) doc $(OF_THE_RELEASE) $(API)
	status=0; for crate in $(LIBRARIES); do \
		echo "$$crate:"; \
		sed 's/"other":"#\[doc(hidden)\]"/"other":"#[doc(inline)]"/g' target/doc/$$crate.json \
			> $(COMPAT)/current.json; \
		cargo-semver-checks semver-checks --release-type minor \
			--baseline-rustdoc $(COMPAT)/target/doc/$$crate.json --current-rustdoc $(COMPAT)/current.json \
			|| status=1; \
	done; exit $$status

wheel: ## Builds the Python package into target/wheels, with a release build or KNHK_MESH_BIN in it.
	$(PYTHON) -m pip wheel --no-deps -w target/wheels ./clients/python

.PHONY: dist dist-check
DIST ?= target/dist
DIST_PYTHON := target/dist-tools/bin/python -B
target/dist-tools/requirements.txt: release/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --no-compile -r $<
	cp $< $@

dist: target/dist-tools/requirements.txt ## Makes the archive, wheel, sdist and crates in DIST (target/dist); BINARY.
	@[ -n "$(BINARY)" ] || $(CARGO) build $(LOCKED) --release -p knhk-mesh-cli
	@$(DIST_PYTHON) -m release.pack "$(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/knhk-mesh)" "$(DIST)"

dist-check: target/dist-tools/requirements.txt ## Runs the README with each package of dist; CHECKS=quick, PROFILE=dev, TARGET_DIR.
	@$(DIST_PYTHON) -m release.check "$(DIST)" $(CHECKS) --profile $(or $(PROFILE),release) \
		--target-dir "$(or $(TARGET_DIR),target/dist-check)"

help-accept: ## Stores the current help texts of the command line as the expected ones.
	UPDATE_EXPECTED=1 $(CARGO) test $(LOCKED) -p knhk-mesh-cli every_help_text
	@git diff --stat -- crates/cli/tests/help

# Debian's llvm-19 and newer read the profiles of current compilers; rustup's llvm-tools do as well.
LLVM_BIN := $(firstword $(wildcard $(foreach v,22 21 20 19,/usr/lib/llvm-$(v)/bin)))
ifneq ($(LLVM_BIN),)
coverage: export LLVM_COV ?= $(LLVM_BIN)/llvm-cov
coverage: export LLVM_PROFDATA ?= $(LLVM_BIN)/llvm-profdata
endif
RUSTUP_LLVM := $(wildcard $(shell rustc --print sysroot 2>/dev/null)/lib/rustlib/*/bin/llvm-cov)

coverage: ## Prints the line coverage of each crate.
	@missing=; \
	command -v cargo-llvm-cov >/dev/null || missing="cargo install cargo-llvm-cov --locked"; \
	if [ -z "$${LLVM_COV:-}$(RUSTUP_LLVM)" ]; then \
		missing="$${missing:+$$missing && }{ rustup component add llvm-tools || apt-get install llvm-19; }"; \
	fi; \
	if [ -n "$$missing" ]; then echo "coverage: missing tools; to install: $$missing"; exit 1; fi
	$(CARGO) llvm-cov clean --profraw-only
	$(CARGO) llvm-cov --no-report $(LOCKED) --workspace
	@report=$$(mktemp); trap 'rm -f "$$report"' EXIT; \
	$(CARGO) llvm-cov report --lcov --output-path "$$report"; \
	awk -f .ci/coverage.awk "$$report"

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

bench: ## Measures the cost of a record; BENCH (hot_path), BENCH_ARGS (--json).
	$(CARGO) bench $(LOCKED) -p knhk-mesh-core --bench $(BENCH) -- $(BENCH_ARGS)

sim-nightly: SEEDS ?= 1000
sim-nightly: ## Runs all scenarios, and SEEDS (1000) random ones, on all cores.
	$(CARGO) run $(LOCKED) --release -p knhk-mesh-sim --example nightly -- --files --seeds $(SEEDS)

include labs/labs.mk
