# The tests against the last release. The Makefile includes this file, so run them from the
# repository's root.

.PHONY: compat compat-breaks compat-rust compat-excerpts compat-guides compat-python compat-typescript \
	compat-new-python compat-new-typescript compat-upgrade released-source released-binary

# The commit of the last release; docs/TESTING.md says how the next one is added.
RELEASE := 1758f2cb
COMPAT := target/compat/$(RELEASE)
# A binary of the last release. If one is named, none is built.
RELEASED_BIN ?= $(COMPAT)/knhk-mesh
RELEASED_CRATES := knhk-mesh $(addprefix knhk-mesh-,base cli core gateway net sim store table telemetry)

##@ Compatibility with the last release

compat: compat-breaks compat-rust compat-excerpts compat-guides compat-python compat-typescript compat-new-python compat-new-typescript compat-upgrade ## Tests against the last release; needs git history, Python 3.11 or newer, and npm.
	@echo "make compat: all passed"

released-source: $(COMPAT)/source
released-binary: $(RELEASED_BIN)

$(COMPAT)/source:
	@git cat-file -e '$(RELEASE)^{commit}' 2>/dev/null || { echo "compat: this checkout lacks the last \
	release, $(RELEASE). In a shallow clone, run 'git fetch --unshallow'; otherwise clone with git." >&2; exit 1; }
	rm -rf $@.new && mkdir -p $@.new
	git archive $(RELEASE) | tar -x -C $@.new
	mv $@.new $@

# The release gets copies of today's built dependencies, and today's profiles so that cargo accepts
# them. Its own crates are built without optimisation. In today's target folder, its binary would
# replace today's. What a later compiler warns of cannot be mended there.
$(COMPAT)/knhk-mesh: | binary $(COMPAT)/source
	git show $(RELEASE):Cargo.toml | sed '/^\[profile/,$$d' > $(COMPAT)/source/Cargo.toml
	sed -n '/^\[profile/,$$p' Cargo.toml >> $(COMPAT)/source/Cargo.toml
	mkdir -p $(COMPAT)/target/debug target/debug/build
	tar -c -C target/debug --format=posix --exclude='knhk-*' build | tar -x -C $(COMPAT)/target/debug
	CARGO_INCREMENTAL=0 $(CARGO) build $(LOCKED) $(SAME_FEATURES) --bin knhk-mesh \
		--manifest-path $(COMPAT)/source/Cargo.toml --target-dir $(COMPAT)/target --config='build.warnings="allow"' \
		$(foreach crate,$(RELEASED_CRATES),--config=profile.dev.package.$(crate).opt-level=0)
	cp $(COMPAT)/target/debug/knhk-mesh $@

compat-upgrade: $(RELEASED_BIN) ## Replaces three processes of the last release one by one; RELEASED_BIN.
	RELEASED_BIN=$(abspath $(RELEASED_BIN)) $(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored compat::

compat-breaks: ## Checks that the changelog has the step of each intended break in release/breaks.toml.
	$(PYTHON) -B -m unittest -q release.compat.test_breaks release.compat.test_programs
	$(PYTHON) -B -m release.compat.breaks

# After `make clippy`, cargo has nothing to do.
compat-rust: lint-rust | $(COMPAT)/source ## Compiles the released Rust programs with today's crates.
	$(LINT_CARGO) check $(LOCKED) $(SAME_FEATURES) --lib --message-format=json-render-diagnostics | \
		$(LINT_PATH) $(PYTHON) -B -m release.compat.rust $(COMPAT)/source

compat-excerpts: clients-python clients-typescript | $(COMPAT)/source ## Checks the types of the Python and JavaScript in the released manual with today's clients.
	$(PYTHON) -B -m release.compat.excerpts $(COMPAT)/source

compat-guides: | $(COMPAT)/source ## Runs the shell commands of the released manual with today's binary.
	@.ci/install curl prometheus
	$(PYTHON) -B -m release.compat.guides $(COMPAT)/source

RELEASED_TESTS = KNHK_MESH_BIN=$(abspath $(or $(KNHK_MESH_BIN),target/debug/knhk-mesh)) \
	$(PYTHON) -B -m release.compat.clients $(COMPAT)/source $@
compat-python: binary clients-python | $(COMPAT)/source ## Runs today's node with the released Python client.
	$(RELEASED_TESTS)

compat-typescript: binary clients-typescript | $(COMPAT)/source ## Runs today's node with the released TypeScript client.
	$(RELEASED_TESTS)

BETWEEN_CLIENTS = RELEASED_SOURCE=$(abspath $(COMPAT))/source target/clients/bin/pytest -k last_release
compat-new-python: binary clients-python | $(COMPAT)/source ## Runs the released Python tests and programs with today's client and node.
	$(RELEASED_TESTS)
	$(BETWEEN_CLIENTS) clients/checks/test_python_random_values.py

compat-new-typescript: binary clients-python clients-typescript | $(COMPAT)/source ## Runs the released TypeScript tests and programs with today's client and node.
	$(RELEASED_TESTS)
	$(BETWEEN_CLIENTS) clients/checks/test_typescript_values.py
