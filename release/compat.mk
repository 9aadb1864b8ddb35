# The tests against the last release. The Makefile includes this file, so run them from the
# repository's root.

.PHONY: compat compat-api compat-python compat-typescript compat-upgrade compat-older api-accept \
	compat-new-python compat-new-typescript compat-nodes compat-old-node released-source released-binary

# The commit of the last release; docs/TESTING.md says how the next one is added.
RELEASE := 7597a79f
COMPAT := target/compat/$(RELEASE)
# A binary of the last release. If one is named, none is built.
RELEASED_BIN ?= $(COMPAT)/knhk-mesh
RELEASED_CRATES := knhk-mesh $(addprefix knhk-mesh-,base cli core gateway net sim store table telemetry)
# The crates whose API is promised. Of the others, only what these re-export is.
STABLE_LIBRARIES := knhk_mesh knhk_mesh_core knhk_mesh_gateway knhk_mesh_sim knhk_mesh_telemetry
API := $(PYTHON) -B -m release.api target/lint/doc/knhk_mesh*.json

##@ Compatibility with earlier releases

compat: compat-api compat-python compat-typescript compat-new-python compat-new-typescript compat-upgrade ## Tests against the last release; needs git history, Python and npm.
	@echo "make compat: all passed"

released-source: $(COMPAT)/source
released-binary: $(RELEASED_BIN)

$(COMPAT)/source:
	@git cat-file -e '$(RELEASE)^{commit}' 2>/dev/null || { echo "compat: this checkout lacks the last \
	release, $(RELEASE). In a shallow clone, run 'git fetch --unshallow'; otherwise clone with git." >&2; exit 1; }
	rm -rf $@.new && mkdir -p $@.new
	git archive $(RELEASE) | tar -x -C $@.new
	mv $@.new $@

# The release gets copies of today's built dependencies, and today's profiles and features of shlex
# so that cargo accepts them. Its own crates are built without optimisation. In today's target folder,
# its binary would replace today's. What a later compiler warns of cannot be mended there.
$(COMPAT)/knhk-mesh: | binary $(COMPAT)/source
	git show $(RELEASE):Cargo.toml | sed -e '/^\[profile/,$$d' \
		-e 's/^shlex = \(".*"\)/shlex = { version = \1, default-features = false }/' > $(COMPAT)/source/Cargo.toml
	sed -n '/^\[profile/,$$p' Cargo.toml >> $(COMPAT)/source/Cargo.toml
	mkdir -p $(COMPAT)/target/debug target/debug/build
	tar -c -C target/debug --format=posix --exclude='knhk-*' build | tar -x -C $(COMPAT)/target/debug
	CARGO_INCREMENTAL=0 $(CARGO) build $(LOCKED) $(SAME_FEATURES) --bin knhk-mesh \
		--manifest-path $(COMPAT)/source/Cargo.toml --target-dir $(COMPAT)/target --config='build.warnings="allow"' \
		$(foreach crate,$(RELEASED_CRATES),--config=profile.dev.package.$(crate).opt-level=0)
	cp $(COMPAT)/target/debug/knhk-mesh $@

compat-upgrade: compat-nodes compat-old-node ## Replaces three processes of the last release one by one; RELEASED_BIN.

# The gate runs these two apart, so that a change of the Python client repeats no Rust test.
compat-nodes: $(RELEASED_BIN)
	RELEASED_BIN=$(abspath $(RELEASED_BIN)) $(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored compat:: \
		--skip compat::older:: $(UPGRADE_ARGS)

compat-old-node: $(RELEASED_BIN) binary clients-python
	RELEASED_BIN=$(abspath $(RELEASED_BIN)) target/clients/bin/pytest clients/checks/test_python_talk.py -k last_release

# It is no part of the gate, which has no time to build further releases. 0.1.2 takes the place of
# the last release, so that a running mesh moves from protocol version 3. 0.1.1 has its own tests.
PREVIOUS_RELEASE := 2a32d8d6
PREVIOUS_BIN ?= target/compat/$(PREVIOUS_RELEASE)/knhk-mesh
OLDER_RELEASE := a472501b
OLDER_BIN ?= target/compat/$(OLDER_RELEASE)/knhk-mesh
compat-older: clients-python ## Runs today's node and Python client beside releases 0.1.2 and 0.1.1; PREVIOUS_BIN, OLDER_BIN.
	$(MAKE) compat-upgrade RELEASE=$(PREVIOUS_RELEASE) RELEASED_BIN=$(PREVIOUS_BIN) \
		UPGRADE_ARGS="--skip compat::interface::"
	$(MAKE) released-binary RELEASE=$(OLDER_RELEASE) RELEASED_BIN=$(OLDER_BIN)
	OLDER_BIN=$(abspath $(OLDER_BIN)) $(CARGO) test $(LOCKED) --workspace --test cli_tests -- --ignored compat::older::
	RELEASED_BIN=$(abspath $(OLDER_BIN)) target/clients/bin/pytest clients/checks/test_python_talk.py -k last_release

# The tests of the released clients, without those that mostly concern the client's own process.
RELEASED_PYTHON_TESTS := batches busy discovery files forgotten functions futures jobs lists node paths restart \
	subtasks swarm talk tasks tokens trees
RELEASED_TYPESCRIPT_TESTS := busy files functions futures leases lists node paths queues restart subtasks swarm \
	talk values
compat-python: binary clients-python | $(COMPAT)/source ## Runs today's node with the released Python client.
	KNHK_MESH_BIN=$${KNHK_MESH_BIN:-target/debug/knhk-mesh} target/clients/bin/pytest --timeout 600 \
		-o pythonpath=$(abspath $(COMPAT))/source/clients/python/src -k 'not last_release' \
		$(COMPAT)/source/clients/checks/test_python.py \
		$(RELEASED_PYTHON_TESTS:%=$(COMPAT)/source/clients/checks/test_python_%.py)

RELEASED_TYPESCRIPT := $(COMPAT)/source/$(TYPESCRIPT)
compat-typescript: binary clients-typescript | $(COMPAT)/source ## Runs today's node with the released TypeScript client.
	ln -sfn $(abspath $(TYPESCRIPT))/node_modules $(RELEASED_TYPESCRIPT)/node_modules
	$(TYPESCRIPT)/node_modules/.bin/tsc --noCheck --declaration false -p $(RELEASED_TYPESCRIPT)
	KNHK_MESH_BIN=$(abspath $(or $(KNHK_MESH_BIN),target/debug/knhk-mesh)) \
		node --test --test-concurrency=4 --test-reporter=spec \
		$(RELEASED_TYPESCRIPT_TESTS:%=$(RELEASED_TYPESCRIPT)/test/%.test.js)

# release/clients.py lists the released tests that are left out, each with its reason.
NEW_CLIENT = KNHK_MESH_BIN=$(abspath $(or $(KNHK_MESH_BIN),target/debug/knhk-mesh)) \
	$(PYTHON) -B -m release.clients $(COMPAT)/source
BETWEEN_CLIENTS = RELEASED_SOURCE=$(abspath $(COMPAT))/source target/clients/bin/pytest -k last_release
compat-new-python: binary clients-python | $(COMPAT)/source ## Runs the released Python tests with today's client and node.
	$(PYTHON) -B -m unittest -q release.test_clients
	$(NEW_CLIENT) python
	$(BETWEEN_CLIENTS) clients/checks/test_python_random_values.py

compat-new-typescript: binary clients-python clients-typescript | $(COMPAT)/source ## Runs the released TypeScript tests with today's client and node.
	$(NEW_CLIENT) typescript
	$(BETWEEN_CLIENTS) clients/checks/test_typescript_values.py

compat-api: docs ## Compares the Rust API with that of the last release, which release/api/released.txt lists.
	$(LINT_PATH) $(PYTHON) -B -m unittest -q release.api.test_breaks
	$(API) --check release/api/released.txt

api-accept: compat-api ## Lists the current Rust API as the released one; run it in the commit of a release.
	$(API) --since release/api/released.txt --list $(STABLE_LIBRARIES) > target/released.txt
	mv target/released.txt release/api/released.txt
