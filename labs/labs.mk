# The targets of the labs. The Makefile includes this file, so run them from the repository's root.

.PHONY: faults faults-rules networks cluster agents agents-lab s3-lab unit-check bench-peers bench-clients \
	bench-room bench-large release-binary survival bad-line at-rest partition-time failover-time calibration

# The labs run BINARY or KNHK_MESH_BIN. Otherwise tests run a debug build, and benchmarks a release one.
LAB_BUILD := $(if $(BINARY),,binary)
LAB_BINARY := "$(or $(BINARY),$(KNHK_MESH_BIN),target/debug/knhk-mesh)"
BENCH_BINARY := "$(or $(BINARY),$(KNHK_MESH_BIN),target/release/knhk-mesh)"
BENCH_CLIENTS := PYTHONPATH=clients/python/src target/clients/bin/python -B -m labs.bench.clients
LAB_SEEDS = $(if $(SEED),--seeds "$(SEED)-$(SEED)",$(if $(SEEDS),--seeds "$(SEEDS)"))
# The cases of labs/conditions have limits in real time, so they run a release binary.
CONDITIONS = $(PYTHON) -B -m labs.conditions $@ $(BENCH_BINARY) $(LAB_SEEDS) $(CONDITIONS_ARGS)
lab_size = $(if $(2),--$(1) "$(2)")

##@ Benchmarks of real nodes

release-binary:
	@[ -n "$(BINARY)$(KNHK_MESH_BIN)" ] || $(CARGO) build $(LOCKED) --release -p knhk-mesh-cli

bench-peers: ## Measures the mesh beside iroh-gossip and prints one table; PEERS_ARGS="--nodes 10".
	cd labs/bench/peers && $(CARGO) run $(LOCKED) --release -- $(PEERS_ARGS)

# The other systems are installed here. Installers print to standard error, to keep `-o json` valid.
BENCH_TOOLS ?= target/bench
NATS_SERVER ?= $(BENCH_TOOLS)/nats-server
# Without micromamba, the servers of the selected systems have to be on the PATH.
JOB_SERVERS := $(if $(shell command -v micromamba),$(BENCH_TOOLS)/job-servers/bin/valkey-server)

$(BENCH_TOOLS)/nats-server:
	@labs/bench/install-nats $(@D) >&2

$(BENCH_TOOLS)/job-servers/bin/valkey-server:
	@micromamba create --quiet --yes -c conda-forge --prefix $(abspath $(BENCH_TOOLS))/job-servers \
		temporalio-cli valkey-server postgresql >&2

$(BENCH_TOOLS)/jobs/requirements.txt: labs/bench/jobs/requirements.txt
	@[ -x $(@D)/bin/pip ] || $(PYTHON) -m venv $(@D)
	@$(@D)/bin/pip install --quiet --disable-pip-version-check -r $< >&2
	@cp $< $@

.PHONY: bench-jobs bench-crowd
bench-jobs: release-binary $(BENCH_TOOLS)/jobs/requirements.txt $(JOB_SERVERS) ## Measures jobs beside Ray, Celery and others; BINARY, BENCH_ARGS=--help.
	@PATH="$(abspath $(BENCH_TOOLS))/job-servers/bin:$$PATH" \
		$(BENCH_TOOLS)/jobs/bin/python -B -m labs.bench.jobs $(BENCH_BINARY) $(BENCH_ARGS)

bench-clients: release-binary clients-python $(filter $(BENCH_TOOLS)/%,$(NATS_SERVER)) ## Measures Python agents beside NATS, with and without its syncs; BINARY, BENCH_ARGS=--help.
	@$(BENCH_CLIENTS).beside_nats $(BENCH_BINARY) --nats-server "$(NATS_SERVER)" $(BENCH_ARGS)

bench-crowd: release-binary clients-python ## Measures 2,000 Python agents at one node; BINARY, BENCH_ARGS="-o json".
	@$(BENCH_CLIENTS).crowd $(BENCH_BINARY) $(BENCH_ARGS)

.PHONY: convergence-plot
convergence-plot: release-binary ## Draws docs/convergence.svg, in six minutes and with 10 GiB; BINARY, BENCH_ARGS="--max 10000".
	@$(PYTHON) -B -m labs.bench.convergence $(BENCH_BINARY) docs/convergence.svg $(BENCH_ARGS)

.PHONY: overload-plot slow-node
overload-plot: release-binary ## Checks 27 nodes at up to four times their capacity, and draws docs/overload.svg; BINARY, BENCH_ARGS=--help.
	@$(PYTHON) -B -m labs.bench.overload $(BENCH_BINARY) docs/overload.svg $(BENCH_ARGS)

slow-node: release-binary ## Limits the CPU time of one of five nodes under load for two minutes; BINARY, BENCH_ARGS=--help.
	@$(PYTHON) -B -m labs.bench.slow_node $(BENCH_BINARY) $(BENCH_ARGS)

.PHONY: year
year: release-binary ## Ages a mesh by a year with 5,040 runners, and plots its costs by month; BINARY, BENCH_ARGS=--help.
	@$(PYTHON) -B -m labs.year $(BENCH_BINARY) $(BENCH_ARGS)

.PHONY: comparison-plot
comparison-plot: ## Draws the README's chart and the sweep from `-o json` of bench-jobs and bench-clients; JOBS_JSON, CLIENTS_JSON, MEASURED.
	$(if $(and $(JOBS_JSON),$(CLIENTS_JSON),$(MEASURED)),,$(error set JOBS_JSON=FILE CLIENTS_JSON=FILE MEASURED="RELEASE on MACHINE"))
	@$(PYTHON) -B -m labs.bench.chart docs/pictures/comparison.svg \
		--report "$(JOBS_JSON)" "make bench-jobs: $(MEASURED)" \
		--report "$(CLIENTS_JSON)" "make bench-clients: $(MEASURED)"
	@$(PYTHON) -B -m labs.bench.sweep_plot docs/pictures/sweep.svg "$(JOBS_JSON)" "make bench-jobs: $(MEASURED)"

.PHONY: bench-payloads
bench-payloads: release-binary clients-python ## Measures tasks of 20 and 30 KB under a small budget, beside claims, and over distance; BINARY, BENCH_ARGS.
	@$(BENCH_CLIENTS).payloads $(BENCH_BINARY) $(BENCH_ARGS)

.PHONY: bench-stragglers
bench-stragglers: release-binary clients-python ## Measures how much 20 slow tasks delay 10,000 short ones; BINARY, BENCH_ARGS.
	@PYTHONPATH=clients/python/src target/clients/bin/python -B -m labs.bench.stragglers $(BENCH_BINARY) $(BENCH_ARGS)

bench-room: release-binary clients-python ## Measures three nodes with 11,100 and with 111,000 keys; BINARY, BENCH_ARGS="-o json".
	@$(BENCH_CLIENTS).room $(BENCH_BINARY) $(BENCH_ARGS)

bench-large: release-binary clients-python ## Holds a million tasks, does 200,000 with results of 3 KB, and maps 300,000; BINARY, BENCH_ARGS.
	@$(BENCH_CLIENTS).large $(BENCH_BINARY) $(BENCH_ARGS)

##@ Labs: faults and networks

faults: $(LAB_BUILD) faults-rules ## Runs real nodes under faults; SEEDS (10) or SEED, BINARY, FAULTS_ARGS.
	$(PYTHON) -B -m labs.faults $(LAB_BINARY) $(LAB_SEEDS) $(FAULTS_ARGS)

faults-rules: ## Checks that each rule of `make faults` finds a violation.
	$(PYTHON) -B -m unittest -q labs.faults.test_rules labs.faults.test_merges labs.harness.test_snapshot

survival: release-binary ## Destroys the always-on node during a job, recovers and replaces it; SEEDS (10) or SEED, TASKS (2000), BINARY.
	@$(CONDITIONS) $(call lab_size,tasks,$(TASKS))

voter-loss: release-binary ## Destroys each of two always-on nodes and a laptop in turn during a job; SEEDS (3) or SEED, TASKS (2000), BINARY.
	@$(CONDITIONS) $(call lab_size,tasks,$(TASKS))

.PHONY: voter-loss region-loss region-traffic region-upgrade
region-loss: release-binary ## Kills a zone and then a region of 15 working nodes; SEEDS (3) or SEED, DURATION (40 s), BINARY.
	@$(CONDITIONS) $(call lab_size,seconds,$(DURATION))

region-traffic: release-binary ## Measures the traffic between three regions; PER_REGION (7), DURATION (30 s), BINARY.
	@$(CONDITIONS) $(call lab_size,seconds,$(DURATION)) $(call lab_size,per-region,$(PER_REGION))

region-upgrade: release-binary released-binary ## Upgrades nine nodes of the last release in three regions during a job; SEED, DURATION (15 s), BINARY, RELEASED_BIN.
	@RELEASED_BIN="$(RELEASED_BIN)" $(CONDITIONS) $(call lab_size,seconds,$(DURATION))

bad-line: release-binary ## Holds claims and tasks while files fill slow, lossy lines; SEED, DURATION (600 s), BINARY.
	@$(CONDITIONS) $(call lab_size,seconds,$(DURATION))

at-rest: release-binary ## Measures the traffic and wake-ups of idle nodes; SEED, DURATION (600 s), KEYS (100000), FILES (1000), BINARY.
	@$(CONDITIONS) $(call lab_size,seconds,$(DURATION)) $(call lab_size,keys,$(KEYS)) $(call lab_size,files,$(FILES))

partition-time: release-binary ## Checks that a partition on a local network is noticed within 1 s; SEED, TRIALS (10), BINARY.
	@$(CONDITIONS) $(call lab_size,trials,$(TRIALS))

failover-time: release-binary ## Checks that a dead leader on a local network is replaced within 1 s; SEED, TRIALS (10), BINARY.
	@$(CONDITIONS) $(call lab_size,trials,$(TRIALS))

calibration: ## Checks the slow lines and disks of the labs, without a node.
	@$(PYTHON) -B -m labs.conditions $@ "$$(command -v sh)"

networks: $(LAB_BUILD) ## Runs real nodes behind routers, firewalls and proxies; CASES, BINARY, NETWORKS_ARGS.
	$(PYTHON) -B -m labs.networks $(LAB_BINARY) $(CASES) $(NETWORKS_ARGS)

##@ Labs: deployment

cluster: $(LAB_BUILD) released-source released-binary ## Runs the Helm chart on a real kubelet; needs root; CASES, BINARY, RELEASED_BIN.
	$(PYTHON) -B -m labs.cluster $(LAB_BINARY) $(RELEASED_BIN) $(COMPAT)/source $(CASES)

s3-lab: $(LAB_BUILD) ## Destroys a mesh, and restores it from SeaweedFS; BINARY, WEED (weed).
	WEED="$(or $(WEED),weed)" $(PYTHON) -B -m labs.networks $(LAB_BINARY) s3

unit-check: $(LAB_BUILD) ## Rates the systemd unit, and runs a node within its limits; BINARY.
	$(PYTHON) -B -m labs.networks $(LAB_BINARY) unit

##@ Labs: agents and models

agents: $(LAB_BUILD) ## Runs Claude Code, Codex and Gemini CLI against a scripted model; BINARY, SCRIPTS.
	@.ci/install git ip jq npm python tmux
	labs/agents/run $(LAB_BINARY) $(SCRIPTS)

agents-lab: $(LAB_BUILD) clients-python ## Lets three MCP clients behind routers do 200 tasks, and takes a screenshot of the page; BINARY.
	target/clients/bin/python -B -m labs.networks $(LAB_BINARY) agents

.PHONY: a2a
A2A_TOOLS ?= target/a2a
$(A2A_TOOLS)/installed: labs/a2a/requirements.txt labs/a2a/package.json
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r labs/a2a/requirements.txt
	cp labs/a2a/package.json $(@D)
	npm install --silent --no-audit --no-fund --no-package-lock --ignore-scripts --prefix $(@D)
	touch $@

# Node.js looks for packages beside a script, so the scripts are copied to them.
a2a: $(LAB_BUILD) $(A2A_TOOLS)/installed ## Compares the A2A SDKs directly and through the mesh, and times a call; BINARY, CASES, TIMED=1.
	cp labs/a2a/*.mjs $(A2A_TOOLS)
	A2A_TOOLS=$(abspath $(A2A_TOOLS)) $(PYTHON) -B -m labs.networks $(LAB_BINARY) \
		$(or $(CASES),a2a a2a_relayed a2a_round_trips a2a_time) --jobs 1 $(NETWORKS_ARGS)

.PHONY: pools pools-ollama
POOL_TOOLS ?= target/pools
$(POOL_TOOLS)/installed: labs/pools/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r $<
	$(@D)/bin/python -B -m labs.pools.convert $(@D)/model.gguf
	touch $@

pools: $(LAB_BUILD) $(POOL_TOOLS)/installed ## Loads a pool of mocks, and streams from two llama.cpp servers; needs llama-server; BINARY, CASES.
	POOL_TOOLS=$(abspath $(POOL_TOOLS)) $(PYTHON) -B -m labs.networks $(LAB_BINARY) \
		$(or $(CASES),pool pool_llama) --jobs 1 $(NETWORKS_ARGS)

pools-ollama: $(LAB_BUILD) $(POOL_TOOLS)/installed ## Calls two Ollama servers, of which one fails; needs ollama; BINARY.
	$(POOL_TOOLS)/bin/python -B -m labs.pools.ollama $(LAB_BINARY) $(POOL_TOOLS)/model.gguf

.PHONY: chat
CHAT_TOOLS ?= target/chat
CHAT_PYTHON = PYTHONPATH=clients/python/src:clients/python/examples $(CHAT_TOOLS)/bin/python -B
$(CHAT_TOOLS)/installed: labs/chat/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r $<
	touch $@

chat: $(LAB_BUILD) $(CHAT_TOOLS)/installed ## Runs pydantic-ai's tests for durable engines, and the guide's chat service under faults; BINARY, CHAT_ARGS.
	KNHK_MESH_BIN=$(LAB_BINARY) PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS=1 \
		$(CHAT_PYTHON) -m pytest -q -p no:cacheprovider labs/chat/test_conformance.py
	$(CHAT_PYTHON) -m labs.chat $(LAB_BINARY) $(CHAT_ARGS)

.PHONY: models
MODELS_TOOLS ?= target/models
$(MODELS_TOOLS)/installed: labs/models/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check -r $<
	touch $@

models: release-binary $(MODELS_TOOLS)/installed ## Runs the jobs of docs/MODELS.md with a real model and a mock API; BINARY, BENCH_ARGS.
	@$(MODELS_TOOLS)/bin/python -B -m labs.models $(BENCH_BINARY) $(BENCH_ARGS)
