# Builds, tests and installs Skep. `make` alone lists the targets; the longer ones are in scripts/.

SHELL := /bin/sh
.DEFAULT_GOAL := help

# cargo may be installed and its directory not on the PATH yet.
CARGO  ?= $(shell command -v cargo 2>/dev/null || echo "$$HOME/.cargo/bin/cargo")
SCRIPT := CARGO="$(CARGO)" scripts
SETUP  := $(SCRIPT)/setup.sh
ARCH   := $(shell uname -m)
OUT    := $(or $(CARGO_TARGET_DIR),target)
# Tests use the development profile, with its assertions.
TESTED := $(OUT)/$(ARCH)-unknown-linux-gnu/debug
# scripts/setup.sh puts Node.js there if the machine lacks the required version.
CLUSTER_TESTS := PATH="$(abspath $(OUT))/tools/node/bin:$$PATH" "$(CARGO)" test --locked -p skep-tests --test clusters

MINUTES  ?= 10
DURATION ?= 60
SECONDS  ?= 300
NODES    ?= 1000
TASKS    ?= $(NODES)00
WAITING  ?= 0

# The commit that binaries for users show. An archive of the sources has it in a file.
# `make build` sets none, so that it shares all compiled crates with the tests and with plain cargo.
COMMIT = $(shell grep -v Format deploy/release/commit || git describe --always --dirty=+ --abbrev=12 --exclude='*' 2>/dev/null)
dist release: export SKEP_COMMIT = $(COMMIT)
# The first seed of `make test-long`, so that each commit simulates other clusters.
COMMIT_SEED = $(shell echo "$(COMMIT)" | cksum | cut -d ' ' -f 1)

.PHONY: $(shell grep -oE '^[a-z0-9-]+:' Makefile | tr -d :)

# A target whose description ends with "(root)" fails without root, before anything is compiled.
ROOT_GOALS := $(filter $(MAKECMDGOALS),$(shell sed -n 's/:.*(root)$$//p' Makefile))
ifneq ($(and $(ROOT_GOALS),$(filter-out 0,$(shell id -u))),)
$(error `make $(ROOT_GOALS)` needs root to install packages and to create namespaces and containers. \
	Run: sudo env "PATH=$$PATH" "HOME=$$HOME" make $(MAKECMDGOALS))
endif

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' Makefile

setup-build: ## install missing build dependencies
	@$(SETUP) build

setup-test: setup-build ## install missing test dependencies
	@$(SETUP) test

setup-long: setup-test ## install missing dependencies of the long tests
	@$(SETUP) long

build: setup-build ## build quickly: target/skep, and the demo image target/whoami.tar
	@$(SCRIPT)/build.sh dev

dist: setup-build ## build the optimised binary; takes several times as long
	@$(SCRIPT)/build.sh release

release: setup-build ## make packages and archives in target/dist; PROFILE=dev tries it
	@$(SETUP) release
	@CARGO="$(CARGO)" deploy/release/release.sh

announce-demo:
	@echo "make demo installs missing packages, compiles Skep, shows a cluster of three nodes, and removes that cluster."
	@echo "The first run takes about 10 minutes on two cores."

announce-test:
	@echo "make test installs missing packages (Docker, QEMU, Chromium and others), downloads programs into $(OUT)/,"
	@echo "and compiles and runs all but the long tests. After make demo, that takes about 25 minutes on two cores."

demo: announce-demo build ## demonstrate a cluster of three nodes on this machine; KEEP=1 leaves one with its dashboard (root)
	@$(SETUP) packages btrfs-progs
	./target/skep lab demo $(if $(KEEP),--keep)

test: announce-test setup-test compile-tests ## run every test but the long ones (root)
	@$(SCRIPT)/test.sh

test-long: setup-long compile-tests ## run the long tests: more virtual machines, large clusters, upgrades, other web servers, new seeds (root)
	@$(SCRIPT)/test.sh long; status=$$?; $(MAKE) sim SEED= FROM=$(COMMIT_SEED) SEEDS=20000 && exit $$status

test-full: setup-long ## run `make test`, then `make test-long` (root)
	$(MAKE) --jobs=1 --keep-going test test-long

untested: ## after `make test`: fail if it left out more than .ci/untested.txt lists
	"$(CARGO)" xtask untested "$(OUT)/untested.txt"

compile-tests: setup-build ## compile all tests, and the binary and image for cluster tests
	"$(CARGO)" test --workspace --locked --tests --no-run --quiet
	@$(SCRIPT)/build.sh test-image

sim: setup-build ## simulate whole clusters: SEEDS=1000 from FROM=0 with THREADS; or SEED=123 or a script's path for a trace
	"$(CARGO)" run --profile simulation --locked -p skep-sim -- $(if $(THREADS),--threads=$(THREADS)) \
		$(if $(SEED),--trace --compare "$(SEED)",$(or $(FROM),0)..$$(($(or $(FROM),0) + $(or $(SEEDS),1000))))

mutants: setup-build ## count how many of COUNT=60 random mutants of the deciding code the simulator catches; SEED draws them
	CARGO="$(CARGO)" python3 scripts/mutants.py $(or $(COUNT),60) $(or $(SEED),$(COMMIT_SEED))

sim-raft: setup-build ## simulate the managers' Raft under faults: SEEDS=100, or SEED=123 repeats one
	SKEP_SIM_SEED="$(SEED)" SKEP_SIM_SEEDS="$(or $(SEEDS),100)" \
		"$(CARGO)" test --profile simulation --locked -p skep-raft --lib -- --nocapture sim::

sim-scale: setup-test dist ## measure three managers with NODES=1000 simulated nodes and TASKS=100000; WAITING adds tasks without a node (root)
	"$(CARGO)" build --locked --release -p skep-scale
	SKEP_TESTED=target "$(TESTED)/../release/sim-scale" run --nodes $(NODES) --tasks $(TASKS) --waiting $(WAITING) \
		--output docs/benchmarks/scale-$(NODES)-$(TASKS)-$(WAITING).json

chaos: setup-test compile-tests ## inject faults into a cluster for MINUTES=10; SEED repeats a run (root)
	@"$(TESTED)/chaos" --minutes "$(MINUTES)" $(if $(SEED),--seed "$(SEED)")

failovers: setup-long compile-tests $(if $(VM),dist) ## let real databases fail over COUNT=200 times; VM=1: in virtual machines; SEED chooses the faults (root)
	SKEP_FAILOVERS="$(or $(COUNT),200)" SKEP_SEED="$(SEED)" $(if $(VM),SKEP_TESTED=target) \
		$(CLUSTER_TESTS) databases_survive_$(if $(VM),their_virtual,random) -- --ignored --nocapture

soak: setup-test compile-tests ## look for leaks on one node for DURATION=60 minutes (root)
	@"$(TESTED)/soak" --minutes "$(DURATION)"

test-upgrade: setup-test ## upgrade a cluster from the last tag, or FROM=commit (root)
	@$(SCRIPT)/test-upgrade.sh "$(FROM)"

test-vm: setup-test compile-tests ## run only the tests with virtual machines (root)
	$(CLUSTER_TESTS) machines:: -- --nocapture

test-install: setup-test ## install Skep and follow the guide to production in virtual machines (root)
	@$(SETUP) install
	$(MAKE) release ARCHS="$(ARCH)"
	"$(CARGO)" build --locked -p skep-whoami -p skep-image
	"$(CARGO)" build --locked -p skep-tests --bin follow
	@$(SCRIPT)/build.sh test-image
	tests/install/run.sh "$(OUT)/dist" "$(abspath $(OUT))/test-debian" install "$(TESTED)/whoami.tar"
	tests/install/run.sh "$(OUT)/dist" "$(abspath $(OUT))/test-debian" production \
		"$(abspath $(TESTED))/follow" "$(abspath $(OUT))/test-clients"

test-arm64: ## run the ARM64 binary of `make release` in an emulator
	@$(SETUP) packages cpio kmod qemu-system-arm
	tests/arm64/run.sh "$(OUT)"/dist/skep-*-linux-aarch64.tar.gz "$(OUT)/test-arm64"

test-migration: setup-test compile-tests ## take over a Docker Swarm in both ways (root)
	tests/migrate/run.sh at-once "$(TESTED)" "$(OUT)/test-clients/postgresql/root"
	tests/migrate/run.sh node-by-node "$(TESTED)" "$(OUT)/test-clients/postgresql/root"

test-dockerfiles: setup-test compile-tests ## build real Dockerfiles beside Docker's engine (root)
	@$(SETUP) packages debootstrap
	$(CLUSTER_TESTS) dockerfiles:: -- --ignored --nocapture

test-programs: setup-test compile-tests ## run Ansible, OpenTofu, testcontainers, buildx and Traefik (root)
	@$(SETUP) programs
	$(CLUSTER_TESTS) tools:: -- --include-ignored --nocapture

test-windows: setup-build $(if $(BINARIES),,build) ## test the client for Windows with Wine and a lab; BINARIES: a directory with skep and whoami.tar (root)
	@$(SETUP) windows
	@CARGO="$(CARGO)" tests/windows/run.sh "$(or $(BINARIES),target)"

check-macos: setup-build ## check that the client for macOS compiles, without linking it
	@$(SETUP) macos
	@$(SCRIPT)/client.sh check aarch64-apple-darwin

fuzz: setup-build ## fuzz each parser for SECONDS=300; TARGETS="dns compose" selects some
	@$(SETUP) packages g++
	@$(SCRIPT)/fuzz.sh $(SECONDS) $(TARGETS)

licences: setup-build ## check the licences, sources and versions of all dependencies
	@$(SETUP) run cargo-deny --locked check bans licenses sources

advisories: setup-build ## check all dependencies for known vulnerabilities
	@$(SETUP) run cargo-deny --locked check advisories

verify: licences ## licences, format, tidy, clippy, documentation
	"$(CARGO)" xtask verify

docs: setup-build ## build the documentation of docs/ in target/site
	@$(SETUP) run mdbook build docs

screenshot: build ## record the terminal session of the README (root)
	@$(SETUP) packages busybox-static python3-pyte
	scripts/screenshot.py target/skep docs/images/session.svg

dashboard-screenshots: setup-test build ## photograph each screen of the dashboard, for the README and in target/screenshots (root)
	@$(SETUP) packages fonts-inter
	scripts/dashboard-screenshots.sh

# The router is measured as a binary of its own, so PART=router needs no optimised `skep`. PART=releases counts
# failed requests, for which the binary of the tests is enough.
OPTIMISED_PARTS := $(filter-out releases,$(or $(PART),all))
bench: setup-test $(if $(filter-out router%,$(OPTIMISED_PARTS)),dist) $(if $(filter-out router%,$(or $(PART),all)),compile-tests) $(if $(PART),,bench-scale) ## measure beside the peers, for docs/benchmarks.md; PART selects sections (root)
	@$(SCRIPT)/setup.sh bench
	$(if $(OPTIMISED_PARTS),"$(CARGO)" build --locked --release -p skep-router --example standalone)
	"$(CARGO)" build --locked -p skep-tests --bin peer-bench
	PATH="$(abspath $(OUT))/tools/node/bin:$$PATH" unshare --mount "$(TESTED)/peer-bench" $(PART)
	@rmdir /run/skep-lab /var/lib/skep-lab 2>/dev/null || true

bench-guard: setup-build ## fail if planner, state, diff or DNS need 10 % more instructions, or an event grows with the cluster; ACCEPT=1 stores the new results
	@$(SETUP) packages valgrind
	"$(CARGO)" run --locked --release -p skep-scale --bin bench-guard $(if $(ACCEPT),accept)

# The first result makes the checkout dirty. COMMIT is passed on, because a new value would rebuild the binary.
bench-scale: ## all runs of sim-scale that docs/benchmarks.md shows (root)
	for nodes in 100 1000 10000; do $(MAKE) sim-scale COMMIT=$(COMMIT) NODES=$$nodes TASKS=$${nodes}00 WAITING=0 || exit; done
	$(MAKE) sim-scale COMMIT=$(COMMIT) NODES=100 TASKS=10000 WAITING=300000
	SKEP_TESTED=target "$(TESTED)/../release/sim-scale" compare --output docs/benchmarks/agents.json

install: ## install the built binary with unit, settings and manuals: PREFIX, DESTDIR
	@scripts/files.sh install

uninstall: ## remove the installed files; data and settings stay
	@scripts/files.sh remove

clean: ## remove everything that was built
	"$(CARGO)" clean
	rm -rf target
