# Run `make` to list the everyday targets, and `make help-all` for the others. tests/README.md describes the test tiers.
# Targets that need Debian packages install the missing ones when run as root, and print the command otherwise.

# Interpreter for the virtual environment. Default: CPython 3.14 on PATH, or else from uv.
PYTHON ?=
# Extra arguments for the program that a target runs: make serve ARGS="--http 127.0.0.1:8080", make unit ARGS="-k raft".
ARGS ?=
# Parts of the nightly tier to run, separated by spaces. Default: every nightly-* target below.
PART ?= $(shell sed -n 's/^nightly-\([a-z0-9-]*\):.*/\1/p' Makefile)
# The parts that the nightly workflow runs only once a week: the slowest ones, and the one that follows new releases.
WEEKLY_PARTS = simulation planted bucket ai-frontends newest
# Number of simulation seeds, and the first seed: a number, or "commit" to derive it from the commit hash.
SEEDS ?= 200
FROM ?= commit
# Duration of `make fuzz` and `make chaos`. For `make fuzz`, INPUTS sets a number of inputs instead.
MINUTES ?= 10
INPUTS ?=
# Faults that `make chaos` injects. `python -m tests.robustness.chaos --help` lists them.
KIND ?= all
# Other systems that `make bench` measures.
PEERS ?=
# Tag of the image that `make image` builds. PUSH=yes also pushes it.
IMAGE ?= durable-streams:$(VERSION)
PUSH ?=
# Git tag that `make release` checks against the versions in the source.
TAG ?= v$(VERSION)
# Web address of the GitHub repository. `make release` needs it for the links in the published pages.
REPOSITORY_URL ?=

VERSION = $(shell sed -n 's/^version = "\(.*\)"$$/\1/p' pyproject.toml)
CHART = helm/durable-streams
ACTIONLINT = .cache/actionlint
LOCK = tools/constraints.txt
VENV = .venv
BIN = $(VENV)/bin
PIP_INSTALL = $(BIN)/python -m pip --disable-pip-version-check --quiet install
UV_INSTALL = $(BIN)/uv pip install --quiet --python $(BIN)/python --constraints $(LOCK)
PYTEST = $(BIN)/python -m pytest
MKDOCS = NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs
RUN_EXAMPLE = PATH="$(CURDIR)/$(BIN):$$PATH" exec $(BIN)/python examples
INTEGRATION = (integration or slow or randomized) and not nightly
# Fails a test that hangs for this many seconds, and prints its stack. pytest-xdist replaces the worker.
ABORT_AFTER = -o faulthandler_timeout=$(1) -o faulthandler_exit_on_timeout=true
# Runs unit tests. Each target has its own temporary directory, on tmpfs if possible.
UNIT = root="$$(sh tests/preflight.sh --tmpfs || echo "$$PYTEST_DEBUG_TEMPROOT")/$@" && mkdir -p "$$root" && \
	PYTEST_DEBUG_TEMPROOT="$$root" $(PYTEST) --unit --seeds 1 $(call ABORT_AFTER,300)
# Two groups of directories that each take about a third of the unit tests' time.
UNIT_GROUP_1 = tests/client tests/lint
UNIT_GROUP_2 = $(addprefix tests/cluster/,features http_api replica routing service storage) tests/regression
# Runs the tests marked nightly(part="NAME"), in the recipe of the target nightly-NAME.
NIGHTLY = $(PYTEST) -m 'nightly(part="$(@:nightly-%=%)")' --durations 5 $(ARGS)
# Print requirements that pin each Python dependency to one end of its range.
PINS_lowest = $(BIN)/python -m tools.lower_bounds
PINS_newest = $(BIN)/uv pip compile --quiet --python $(BIN)/python --all-extras --no-deps --no-strip-extras \
	--no-annotate --no-header pyproject.toml
# The virtual environment with those versions, in the recipe of lowest-python and newest-python.
PINNED = .cache/$*
PINNED_INSTALL = $(BIN)/uv pip install --quiet --python $(PINNED) --requirements -
PINNED_PYTEST = $(PINNED)/bin/python -m pytest --seeds 1 -n 2 --dist worksteal $(call ABORT_AFTER,600) $(ARGS)
# Runs the JavaScript tests and the chat scenarios, which use the peer dependencies of the npm package.
PEER_TESTS = $(PYTEST) -m 'not nightly' -n 2 --dist worksteal $(ARGS) tests/client/js \
	$(addprefix tests/interop/,test_ai_sdk*.py test_ai_frontends.py test_tanstack*.py)
AGENT_FRAMEWORKS = ^(mcp|openai-agents)==
AGENT_TESTS = $(addprefix tests/client/integrations/,test_mcp.py test_openai_agents.py)
# Checks that programs are installed. Each argument is PROGRAM=DEBIAN-PACKAGE.
REQUIRE = sh tests/preflight.sh --debian
COMPILER = cc=gcc cc=libc6-dev
NETNS = ip=iproute2 nft=nftables
POSTGRES = pg_ctlcluster=postgresql
IMAGE_BUILDER = buildah=buildah debootstrap=debootstrap
PEER_PROGRAMS = etcd=etcd-server h2load=nghttp2-client nats-server=nats-server
# The targets that `make` lists, as a regular expression.
EVERYDAY_TARGETS = serve|cluster|chat|test|test-integration|lint|types|unit|docs|docs-reference|js|dev|clean
# Prints the targets for which an awk condition holds, under the titles of their sections.
LIST_TARGETS = awk -F ':.*\#\# ' '/^\#\#@ / { title = "\n" substr($$0, 5) "\n" } \
	!/^[a-z0-9-]+:.*\#\# / { next } { sub(/^nightly-/, "PART=", $$1) } \
	$(1) { printf "%s  %-24s %s\n", title, $$1, $$2; title = "" }' Makefile
# Free space that the tests need, in GiB. Each node takes at least 17 MB, some tests write gigabytes,
# and failed tests keep their data.
FREE_GIB = 8
# A private temporary directory, because concurrent pytest runs delete each other's files in a shared one.
export PYTEST_DEBUG_TEMPROOT = $(CURDIR)/.cache/tmp
# Container images often set this. Without cached bytecode, collecting the tests takes 20 seconds longer, and every
# server that a test starts compiles its source again.
unexport PYTHONDONTWRITEBYTECODE

# A virtual environment breaks when the checkout moves or its interpreter is removed. It is then recreated.
VENV_OK := $(shell test "$$(cat $(VENV)/.serve 2>/dev/null)" = '$(CURDIR)' && $(BIN)/python -c '' 2>/dev/null && echo yes)

MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
# Every target whose name starts with a letter is a command, not a file.
.PHONY: $(shell sed -n 's/^\([a-z][a-z0-9 -]*\):.*/\1/p' Makefile)

help:
	@$(call LIST_TARGETS,$$1 ~ /^($(EVERYDAY_TARGETS))$$/)
	@printf '\n%s\n' '`make help-all` lists the other targets too, and `make help-nightly` the parts of test-nightly.'

help-all:
	@$(call LIST_TARGETS,$$1 !~ /^PART=/)

help-nightly:
	@$(call LIST_TARGETS,$$1 ~ /^PART=/)

##@ Run

serve: $(VENV)/.serve ## Run one node on ./data; Ctrl-C drains and stops it (ARGS="--http 127.0.0.1:8080")
	@exec $(BIN)/durable-streams serve --data-dir ./data $(ARGS)

cluster: $(VENV)/.serve ## Run three nodes on ./data in this terminal; Ctrl-C stops them (ARGS="--nodes 5")
	@exec $(BIN)/durable-streams cluster up --data-dir ./data $(ARGS)

chat: $(VENV)/.examples ## Example: a multi-user AI chat that survives reloads, on http://127.0.0.1:8000 (ARGS="--nodes 3")
	@$(RUN_EXAMPLE) ai-chat $(ARGS)

nextjs: $(VENV)/.examples ## Example: an AI chat in Next.js, with a sidebar and share links, on http://127.0.0.1:8000 (ARGS="--nodes 3")
	@$(RUN_EXAMPLE) nextjs $(ARGS)

presence: $(VENV)/.examples ## Example: Postgres rows joined live with people and agents, on http://127.0.0.1:8000 (PORT=...)
	@$(RUN_EXAMPLE) presence $(ARGS)

notes: $(VENV)/.examples ## Example: people and an agent edit one document, on http://127.0.0.1:8000 (PORT=...)
	@$(RUN_EXAMPLE) notes $(ARGS)

dashboard: $(VENV)/.examples ## Example: live totals that stay exact through crashes, on http://127.0.0.1:8000 (ARGS="--nodes 3")
	@$(RUN_EXAMPLE) dashboard $(ARGS)

##@ Test tiers

# The official suite mostly waits for timeouts, so two cores need more than two jobs.
# The longest jobs start first, so that none of them runs alone at the end. If they had to wait for `node` again,
# the jobs that do not need it would start before them.
test: preflight node ## Lint, types, unit tests, `npm test`, one simulation seed, the official suite on one node; no root
	@$(MAKE) --jobs 4 --output-sync --assume-old node \
		unit-group-1 unit-group-2 unit-rest lint conformance types sim SEEDS=1 ARGS=

test-integration: preflight node helm-binaries ## Tests that start processes or are slow, and a fault smoke test; needs root
	@$(REQUIRE) chromium=chromium nginx=nginx-light openssl=openssl $(COMPILER) $(NETNS) $(POSTGRES)
	@$(MAKE) --jobs 2 --output-sync types-tools sim SEEDS=4 ARGS=
	$(PYTEST) -m '$(INTEGRATION) and not serial' --seeds 10 -n 3 --dist worksteal --durations 10 $(call ABORT_AFTER,600) $(ARGS)
	$(PYTEST) -m '$(INTEGRATION) and serial' --durations 5 $(ARGS)

test-nightly: preflight node ## Everything else, in the parts that `make help-nightly` lists; needs root (PART="chaos crash")
	@failed=; for part in $(PART); do \
		start=$$(date +%s); echo "---- $$part"; \
		$(MAKE) nightly-$$part || failed="$$failed $$part"; \
		echo "---- $$part: $$(($$(date +%s) - start)) s"; \
	done; \
	test -z "$$failed" || { echo "failed parts:$$failed"; exit 1; }

##@ Parts of test-nightly

nightly-simulation: sim ## Simulated clusters under faults (SEEDS=200), 60 sharded ones, and the randomized tests
	@$(MAKE) sim SEEDS=60 ARGS=--shards
	$(PYTEST) -m 'randomized and not nightly and not serial' -n 2
	$(NIGHTLY) -n 2

nightly-planted: planted ## Mutation testing: insert known bugs one at a time; the tests must catch each

nightly-conformance: node ## The official suite on the remaining topologies; tests of its runner
	$(NIGHTLY) -n 3

nightly-chaos: dev ## Inject each kind of fault into a three-node cluster under load
	@$(REQUIRE) $(COMPILER) $(NETNS)
	$(NIGHTLY)

nightly-crash: dev ## kill -9 and power loss on one node
	@$(REQUIRE) $(COMPILER)
	$(NIGHTLY) -n 2

nightly-upgrade: dev ## Rolling upgrades and rollbacks between builds with different formats
	$(NIGHTLY)

nightly-disk-faults: dev ## Corrupt files, I/O errors, full and hung disks
	@$(REQUIRE) $(COMPILER)
	$(NIGHTLY) -n 2

nightly-security: dev ## Attacks on authentication, and resource exhaustion
	$(NIGHTLY)

nightly-e2e: node helm-binaries $(VENV)/.nightly ## SDK, gateway, proxy, webhooks, backups and TLS on real clusters
	@$(REQUIRE) faketime=faketime
	$(NIGHTLY)

nightly-sharding: node $(VENV)/.nightly ## Several shards on real processes: the official suite, every feature, a shard that is down, and splits
	@$(REQUIRE) chromium=chromium $(POSTGRES)
	$(NIGHTLY)

nightly-interop: node ## Every read method of the official clients, compared with the reference server
	$(NIGHTLY) -n 2

nightly-failover: node ## The official clients through nodes, gateways and nginx while servers or disks fail
	@$(REQUIRE) chromium=chromium nginx=nginx-light openssl=openssl $(COMPILER) $(NETNS)
	$(NIGHTLY)

nightly-grpc-proxies: dev .cache/traefik/.installed ## The gRPC SDK behind nginx, HAProxy and Traefik while servers or proxies fail; needs micromamba
	@$(REQUIRE) nginx=nginx-light haproxy=haproxy
	$(NIGHTLY) -n 2

nightly-browser: node $(VENV)/.nightly ## Example applications, the Python tutorial, Yjs and Durable State with the JavaScript clients
	@$(REQUIRE) chromium=chromium nginx=nginx-light openssl=openssl $(POSTGRES)
	$(NIGHTLY)

nightly-ai-frontends: node ## The AI SDK and TanStack AI in Node.js, with generated sequences of user actions
	$(NIGHTLY)

nightly-ai-typescript: node ## The same sequences of user actions against the TypeScript chat backends
	$(NIGHTLY)

nightly-long-runs: node ## The guide "Long-running agents" while backends are stopped, killed or paused
	$(NIGHTLY) -n 2

nightly-django: dev $(VENV)/.nightly ## The Django tutorial under each process model of gunicorn, Celery and multiprocessing; time limits of task queues
	@$(REQUIRE) chromium=chromium redis-server=redis-server
	$(NIGHTLY)

nightly-console: node $(VENV)/.nightly ## The web console in Chromium, against three nodes; accessibility with axe-core
	@$(REQUIRE) chromium=chromium
	$(NIGHTLY)

nightly-model: dev .cache/model/.installed ## The AI helpers, the proxy and stop against llama.cpp with a small model; needs micromamba
	$(NIGHTLY)

nightly-postgres: dev ## Postgres Sync against PostgreSQL 15 and 18: hard cases, tenants, and faults during pgbench; needs micromamba
	sh tests/e2e/postgres/with_postgres.sh 15 $(NIGHTLY) -n 2
	sh tests/e2e/postgres/with_postgres.sh 18 $(NIGHTLY) -n 2

nightly-bucket: node .cache/seaweedfs/.installed ## The cold tier against SeaweedFS: capacity, the official suite, faults and copies; needs micromamba
	$(NIGHTLY)

nightly-docs: node $(VENV)/.nightly ## Code blocks in README.md and docs/, example programs, shell completion
	@$(REQUIRE) curl=curl jq=jq ip=iproute2 zsh=zsh fish=fish openssl=openssl promtool=prometheus redis-server=redis-server $(POSTGRES)
	$(NIGHTLY) -n 2

nightly-openapi: dev $(VENV)/.nightly ## Check /openapi.json against a live node with Schemathesis
	$(NIGHTLY) -n 2

nightly-monitoring: dev ## Alert rules and the dashboard, against Prometheus
	@$(REQUIRE) promtool=prometheus
	$(NIGHTLY) -n 2

nightly-containers: dev ## Build the image; start the Compose file from it; needs micromamba
	@$(REQUIRE) $(IMAGE_BUILDER) $(NETNS)
	$(NIGHTLY)

nightly-kubernetes: dev .cache/kubernetes/.installed .cache/seaweedfs/.installed ## Operate the Helm chart on real Kubernetes, under load; needs micromamba
	@$(REQUIRE) $(IMAGE_BUILDER) $(NETNS) $(POSTGRES) curl=curl openssl=openssl
	$(NIGHTLY) --capture no

nightly-kubernetes-sharding: dev .cache/kubernetes/.installed .cache/seaweedfs/.installed ## The same with two shards
	@$(REQUIRE) $(IMAGE_BUILDER) $(NETNS) $(POSTGRES) curl=curl openssl=openssl
	$(NIGHTLY) --capture no

nightly-packaging: node ## Install the npm tarball, and the wheel and the sdist with pip and uv
	$(NIGHTLY) -n 2

nightly-lowest: lowest-python lowest-npm ## Python dependencies and npm peers at the lowest versions that their ranges allow

nightly-newest: newest-python newest-npm ## Python dependencies and npm peers at the newest versions that their ranges allow

nightly-benchmark: node ## Check that the benchmark runs; too short to be a measurement
	@$(REQUIRE) $(COMPILER) wrk=wrk
	$(BIN)/python -m benchmarks --quick

nightly-instructions: dev ## Count instructions per request with Callgrind; fail at 5 % over a budget
	@$(REQUIRE) valgrind=valgrind
	$(BIN)/python -m benchmarks.instructions

##@ Individual checks

lint: node ## Run ruff, import-linter, Biome and tsc; check that generated code is up to date
	$(BIN)/ruff check .
	$(BIN)/ruff check --preview --select import-private-name cluster
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports
	$(BIN)/python proto/generate.py --check
	$(BIN)/python -m tools.generate_sync --check
	$(BIN)/python -m tools.javascript --check

types: dev ## Run mypy in strict mode on the packages and examples
	$(BIN)/mypy
	$(BIN)/mypy examples

types-tools: dev ## Run mypy on the benchmarks and the generators
	$(BIN)/mypy benchmarks tools/docs/reference tools/docs/typedoc tools/*.py

workflows: ## Check .github/workflows with actionlint; micromamba installs it unless it is on PATH
	@export PATH="$(CURDIR)/$(ACTIONLINT)/bin:$$PATH"; \
	command -v actionlint >/dev/null || command -v micromamba >/dev/null || \
		{ echo "missing: actionlint. Install it, or install micromamba." >&2; exit 1; }; \
	command -v actionlint >/dev/null || \
		micromamba create --yes --quiet --prefix '$(CURDIR)/$(ACTIONLINT)' --channel conda-forge 'actionlint=1.7' shellcheck; \
	actionlint $(ARGS)

unit: dev ## Run the unit tests (ARGS="-k raft --seeds 500")
	$(UNIT) -n 2 --dist worksteal $(ARGS)

sim: dev ## Run production nodes under simulated faults (SEEDS=10000 FROM=0; ARGS="--seed 7" replays one; ARGS=--shards)
	$(BIN)/python -m tests.simulation --seeds $(SEEDS) --from $(FROM) $(ARGS)

conformance: node ## Run the official suite against one node (ARGS="--url http://127.0.0.1:4437")
	$(BIN)/python -m tests.conformance $(ARGS)

clients: node ## Test the official clients against this server, and the SDK against the reference server
	$(PYTEST) tests/interop $(ARGS)

packaging: node ## Run the packaging tests of all tiers
	$(PYTEST) tests/packaging $(ARGS)

chart: helm-binaries ## Render the chart with Helm 3 and 4 and validate it (ARGS=--rewrite updates the golden files)
	$(PYTEST) tests/helm $(ARGS)

planted: dev ## Run mutation testing with known bugs; see docs/testing/planted-bugs.md (ARGS="BUG ...", ARGS=--record)
	@$(REQUIRE) $(COMPILER)
	$(BIN)/python -m tests.mutation $(ARGS)

fuzz: $(VENV)/.fuzz ## Fuzz every parser and decoder (MINUTES=60 or INPUTS=10000000, ARGS="wire json")
	$(BIN)/python -W error -m tests.fuzz $(if $(INPUTS),--inputs $(INPUTS),--minutes $(MINUTES)) $(ARGS)

chaos: dev ## Inject faults into a real cluster under load and check its history (KIND=kill,pause,term MINUTES=5)
	$(BIN)/python -m tests.robustness.chaos --kind $(KIND) --minutes $(MINUTES) $(ARGS)

##@ Benchmarks

bench: node $(VENV)/.bench $(if $(filter all redis%,$(PEERS)),.cache/redis/.installed) ## Produce the tables in docs/benchmarks.md; PEERS=all adds other systems (ARGS=--help)
	@PATH="$$PATH:/usr/sbin" $(REQUIRE) $(COMPILER) wrk=wrk $(if $(PEERS),$(PEER_PROGRAMS))
	PATH="$(CURDIR)/.cache/redis/env/bin:$$PATH" $(BIN)/python -m benchmarks $(if $(PEERS),--peers $(PEERS)) $(ARGS)

bench-chart: ## Measure the chats sustained, and update the chart in docs/ and the published figures; six minutes
	@$(MAKE) bench PEERS="redis redis-replicated" ARGS="--rows curve --out .cache/bench/chart $(ARGS)"
	cp .cache/bench/chart/results.json benchmarks/chat_results.json
	$(BIN)/python -m benchmarks.publish

# A load that the machine cannot handle is published as failed. A run that crashes leaves no results to copy.
bench-sizing: ## Measure the token latency against the number of chats, and update the published figures; eight minutes
	rm -f .cache/bench/sizing/results.json
	-@$(MAKE) bench ARGS="--rows sizing --seconds 4 --out .cache/bench/sizing $(ARGS)"
	cp .cache/bench/sizing/results.json benchmarks/sizing_results.json
	$(BIN)/python -m benchmarks.publish

profile: dev $(VENV)/.bench ## Profile the CPU of a leader and a follower under load (ARGS="--concurrency 500")
	@$(REQUIRE) $(COMPILER) wrk=wrk perf=linux-perf
	$(BIN)/python -m benchmarks.profile $(ARGS)

bench-scale: node $(VENV)/.bench ## Scale to a million streams, 11,000 readers, 20 GB; three hours (ARGS="--rows 1 2 --share 0.1")
	@$(REQUIRE) wrk=wrk
	$(BIN)/python -m benchmarks.scale $(ARGS)

bench-chat-cost: node ## Compare a Node.js chat backend's CPU time per token with resumable-stream and Redis; three minutes
	@$(REQUIRE) redis-server=redis-server
	$(BIN)/python -m benchmarks.chat_backends.cost $(ARGS)

bench-chat-isolation: node ## Measure the time to first token next to 2,000 idle tabs and attackers (ARGS="--backends python-ai-sdk")
	$(BIN)/python -m benchmarks.chat_backends.isolation $(ARGS)

bench-chat-ordinary-use: node ## Measure the latencies and refused requests of ordinary chat users (ARGS="--baseline ../other")
	$(BIN)/python -m benchmarks.chat_backends.ordinary_use $(ARGS)

bench-chat-recovery: node ## Measure how fast 100 agents' answers resume after a deploy and a crash (ARGS="--languages python")
	$(BIN)/python -m benchmarks.chat_backends.recovery $(ARGS)

bench-postgres: dev ## Measure Postgres Sync: snapshot, throughput, latency and memory; ARGS="--scenario tenants" for 10,000 tenants
	@$(REQUIRE) $(POSTGRES)
	$(BIN)/python -m benchmarks.scenarios.postgres $(ARGS)

##@ Documentation

docs: node $(VENV)/.docs ## Build the site into build/site; a broken link or a stale JavaScript reference fails the build
	$(BIN)/python -m tools.docs.typedoc --check
	$(MKDOCS) build --strict $(ARGS)

docs-serve: node $(VENV)/.docs ## Preview the site on http://127.0.0.1:8000 (ARGS="--dev-addr 127.0.0.1:8080")
	@$(MKDOCS) serve $(ARGS)

docs-reference: dev ## Update the generated parts of docs/reference from the code
	$(BIN)/python -m tools.docs.reference

##@ Build

js: node ## Format the JavaScript, and regenerate its declarations, its reference and the bundle that nodes serve
	$(BIN)/python -m tools.javascript
	$(BIN)/python -m tools.docs.typedoc

image: ## Build the image with docker, podman or buildah (IMAGE=REGISTRY/durable-streams:0.1.0 PUSH=yes)
	@sh cluster/image.sh '$(IMAGE)' '$(PUSH)' $(ARGS)

wheel: dev ## Build the wheel and the sdist into dist/
	$(BIN)/uv build --quiet --out-dir dist .
	@ls -l dist

release: release-check dev ## Build and check the wheel, the sdist, the npm package, the chart and the release notes (REPOSITORY_URL=...)
	$(BIN)/python -m tools.release '$(REPOSITORY_URL)' '$(TAG)'

dev: $(VENV)/.dev ## Create .venv with the development dependencies
	@mkdir -p $(PYTEST_DEBUG_TEMPROOT)

lock: $(VENV)/.serve ## Update the lock files after a change of dependencies (ARGS=--upgrade also upgrades Python packages)
	@$(PIP_INSTALL) 'uv>=0.9'
	$(BIN)/uv pip compile --quiet --universal --python-version 3.14 --no-annotate --custom-compile-command 'make lock' \
		--all-extras $(addprefix --group=,dev nightly model bench docs fuzz) --output-file $(LOCK) pyproject.toml $(ARGS)
	@$(MAKE) node
	$(BIN)/python -m tests.support.npm

clean: ## Remove everything that was built or downloaded; keeps ./data
	rm -rf $(VENV) .cache client/js/node_modules dist build .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -not -path './.git/*' -prune -exec rm -rf {} +

# Parts of `make test`. Separate processes need less CPU time than pytest-xdist workers, which all import every module.
# Some tests wait, so it takes three processes to keep two cores busy.

unit-group-1: node
	$(UNIT) $(UNIT_GROUP_1)

unit-group-2: node
	$(UNIT) $(UNIT_GROUP_2)

unit-rest: node
	$(UNIT) $(addprefix --ignore=,$(UNIT_GROUP_1) $(UNIT_GROUP_2))

# Parts of `make nightly-lowest` and `make nightly-newest`.

# The agent frameworks are installed last, because they require later versions of Starlette and PyJWT than we do.
lowest-python newest-python: %-python: node
	@$(REQUIRE) $(COMPILER) $(NETNS) $(POSTGRES)
	$(BIN)/uv venv --quiet --clear --python $(BIN)/python $(PINNED)
	$(PINS_$*) >$(PINNED)/pins.txt
	grep -vE '$(AGENT_FRAMEWORKS)' $(PINNED)/pins.txt | $(PINNED_INSTALL) --group test --group s3-store --editable .
	$(PINNED_PYTEST) -m 'not (nightly or serial)' tests/client tests/cluster tests/e2e/postgres \
		$(addprefix --ignore=,tests/client/js $(AGENT_TESTS))
	$(PINNED_PYTEST) tests/e2e/test_backup.py tests/e2e/postgres/test_hard_cases.py \
		tests/e2e/test_langgraph.py tests/client/integrations/langgraph/test_import.py
	grep -E '$(AGENT_FRAMEWORKS)' $(PINNED)/pins.txt | $(PINNED_INSTALL)
	$(PINNED_PYTEST) $(AGENT_TESTS)

lowest-npm newest-npm: %-npm: node
	PEER_VERSIONS=$* $(PEER_TESTS)

# Prerequisites

preflight:
	@PYTHON='$(PYTHON)' sh tests/preflight.sh make git >/dev/null
	@sh tests/preflight.sh --free-space $(FREE_GIB)

release-check:
	@echo '$(REPOSITORY_URL)' | grep -xE 'https://[^/@]+/[^/]+/[^/]+/?' | grep -qvE '\.git/?$$' || \
		{ echo "set REPOSITORY_URL to https://HOST/OWNER/REPOSITORY, without .git" >&2; exit 1; }
	@test '$(TAG)' = 'v$(VERSION)' || { echo "tag $(TAG) does not match version $(VERSION) in pyproject.toml" >&2; exit 1; }
	@grep -qxF 'version: $(VERSION)' $(CHART)/Chart.yaml && grep -qxF 'appVersion: "$(VERSION)"' $(CHART)/Chart.yaml || \
		{ echo "version and appVersion in $(CHART)/Chart.yaml must be $(VERSION)" >&2; exit 1; }
	@grep -qxF '  "version": "$(VERSION)",' client/js/package.json || \
		{ echo "version in client/js/package.json must be $(VERSION)" >&2; exit 1; }
	@grep -qxE '## $(VERSION) \([0-9]{4}-[0-9]{2}-[0-9]{2}\)' CHANGELOG.md || \
		{ echo "CHANGELOG.md needs the heading '## $(VERSION) (YYYY-MM-DD)'" >&2; exit 1; }

# The nightly workflow derives its job matrix from these lists.
list-parts:
	@echo $(PART)

list-daily-parts:
	@echo $(filter-out $(WEEKLY_PARTS),$(PART))

# Node.js runs the official suite and clients.
node: dev
	@sh tests/preflight.sh --node

helm-binaries: dev
	@$(BIN)/python -m tests.helm.tools

.cache/kubernetes/.installed: tests/kubernetes/install-tools.sh
	@sh $< $(@D)
	@touch $@

.cache/model/.installed: tools/install_conda.sh tests/e2e/model/convert.py | $(VENV)/.model
	@sh $< $(@D) 'llama.cpp=9222=cpu*'
	@HF_HOME=$(@D)/huggingface $(BIN)/python -m tests.e2e.model.convert $(@D)/model.gguf
	@rm -rf $(@D)/huggingface
	@touch $@

.cache/seaweedfs/.installed: tools/install_conda.sh
	@sh $< $(@D) seaweedfs=4.18
	@touch $@

.cache/traefik/.installed: tools/install_conda.sh
	@sh $< $(@D) traefik=3
	@touch $@

.cache/redis/.installed: tools/install_conda.sh
	@sh $< $(@D) redis-server=8
	@touch $@

recreate-venv:
	@python=$$(PYTHON='$(PYTHON)' sh tests/preflight.sh) && rm -rf $(VENV) && \
		echo "$(VENV): creating with $$python" && "$$python" -m venv $(VENV)

# The server is installed with pip, so that `make serve` honours the user's pip configuration.
$(VENV)/.serve: pyproject.toml $(if $(VENV_OK),,recreate-venv)
	@echo "$(VENV): installing the server"
	@$(PIP_INSTALL) --editable '.[cluster]'
	@echo '$(CURDIR)' >$@

# The web examples need no development dependencies.
$(VENV)/.examples: $(VENV)/.serve
	@sh tests/preflight.sh --node
	@echo "$(VENV): installing the dependencies of the examples"
	@$(PIP_INSTALL) --editable '.[ai,postgres,state,yjs]' 'fastapi>=0.115,<1' 'openai>=3,<4'
	@touch $@

# Everything else is installed with uv, which is much faster. The development dependencies include the server.
$(VENV)/.dev: pyproject.toml $(LOCK) $(if $(VENV_OK),,recreate-venv)
	@echo "$(VENV): installing the development dependencies"
	@$(PIP_INSTALL) 'uv>=0.9'
	@$(UV_INSTALL) --group dev --editable '.[all]'
	@echo '$(CURDIR)' >$(VENV)/.serve
	@touch $@

$(VENV)/.nightly $(VENV)/.bench $(VENV)/.docs $(VENV)/.model: $(VENV)/.%: $(VENV)/.dev
	@echo "$(VENV): installing the $* dependencies"
	@$(UV_INSTALL) --group $*
	@touch $@

$(VENV)/.fuzz: $(VENV)/.dev
	@echo "$(VENV): installing the fuzzer"
	@$(UV_INSTALL) --only-binary :all: --group fuzz || echo "atheris is unavailable: fuzzing without coverage guidance"
	@touch $@
