# Builds, tests and installs Skep. `make` alone lists the targets.

SHELL := /bin/sh
.DEFAULT_GOAL := help

PREFIX  ?= /usr/local
DESTDIR ?=
UNITDIR ?= $(PREFIX)/lib/systemd/system
ZSHDIR  ?= $(PREFIX)/share/zsh/site-functions
PROGRAM ?= target/skep
# Writes the manual pages and completions. Another program than PROGRAM if that is for another architecture.
GENERATOR ?= $(PROGRAM)

# cargo may be installed and its directory not on the PATH yet.
CARGO ?= $(shell command -v cargo 2>/dev/null || echo "$$HOME/.cargo/bin/cargo")
ARCH  := $(shell uname -m)

# .cargo/config.toml names the target and its flags, so each command shares what another one has compiled.
OUT   := $(or $(CARGO_TARGET_DIR),target)
BUILT := $(OUT)/$(ARCH)-unknown-linux-gnu
# Tests and the program that they test have the development profile, with its assertions.
TESTED := $(BUILT)/debug
TESTS  := --workspace --locked

# Debian and Ubuntu packages.
BUILD_PACKAGES := ca-certificates curl gcc libc6-dev libseccomp-dev libzstd-dev make pkg-config
# For `make release`: packages, and a compiler for the other architecture.
RELEASE_PACKAGES := binutils git rpm
RELEASE_PACKAGES += $(if $(filter x86_64,$(ARCH)),gcc-aarch64-linux-gnu libc6-dev-arm64-cross,gcc-x86-64-linux-gnu libc6-dev-amd64-cross)
TEST_PACKAGES  := busybox-static bzip2 docker-registry e2fsprogs git iproute2 nftables openssh-client openssl procps strace tcpdump xz-utils
# Installing Debian's Docker package would remove another installed one.
TEST_PACKAGES  += $(if $(shell command -v dockerd),,docker.io)
# Features that the host's kernel lacks are tested with this kernel, in a virtual machine.
TEST_PACKAGES  += $(if $(shell command -v qemu-system-x86_64),,$(if $(filter x86_64,$(ARCH)),qemu-system-x86))
TEST_KERNEL    := $(OUT)/test-kernel
# Unmodified clients of the Engine API for tests.
TEST_PACKAGES  += $(if $(shell command -v pip3),,python3-pip) $(if $(shell command -v npm),,npm)
TEST_CLIENTS   := $(OUT)/test-clients
PYTHON_SDK     := 7.1.0
DOCKERODE      := 5.0.1
BUILDX         := 0.13.1+ds1-3
# Larger ones, for `make test-programs`. Traefik and buildx come from conda-forge.
ANSIBLE             := 12.3.0
TESTCONTAINERS      := 4.15.0
TESTCONTAINERS_NODE := 10.28.0
CURRENT_BUILDX      := 0.34.1
TRAEFIK             := 3.7.1
COMPOSE        := 2.26.1-4

# Checks licences. Debian has no package of it, so it is compiled if it is not on the PATH.
DENY_VERSION := 0.22.3
DENY_ROOT    := $(OUT)/tools/cargo-deny-$(DENY_VERSION)
DENY         := $(or $(shell command -v cargo-deny),$(DENY_ROOT)/bin/cargo-deny)

# The commit that the built programs show. An archive of the sources has it in a file.
COMMIT = $(shell grep -v Format deploy/release/commit || git describe --always --dirty=+ --abbrev=12 --exclude='*' 2>/dev/null)
build dist release: export SKEP_COMMIT = $(COMMIT)

# How long `make chaos` injects faults. With SEED it repeats those of an earlier run.
MINUTES ?= 10

# How many minutes `make soak` creates and removes.
DURATION ?= 60
# The version from which `make test-upgrade` replaces nodes: a tag or commit.
FROM ?= $(shell git describe --tags --abbrev=0 2>/dev/null)
# The sources of that version. They are outside of this directory, because cargo would apply both configurations.
EARLIER := $(or $(TMPDIR),/tmp)/skep-earlier

# How long `make fuzz` tries each target, its targets, and the coverage flags for libFuzzer.
SECONDS ?= 300
TARGETS ?= specification frames archive dockerfile reference manifest registry compose dns docker_state node_report
FUZZED  := --cfg fuzzing -L native=/usr/lib/$(ARCH)-linux-gnu -C passes=sancov-module -C llvm-args=-sanitizer-coverage-level=4 \
	-C llvm-args=-sanitizer-coverage-inline-8bit-counters -C llvm-args=-sanitizer-coverage-pc-table \
	-C llvm-args=-sanitizer-coverage-trace-compares

.PHONY: help setup-build setup-test build dist release demo test untested sim compile-tests test-install test-arm64 test-migration test-dockerfiles test-programs test-vm test-upgrade chaos soak fuzz licences advisories verify bench bench-net install uninstall clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

# $(1): packages. Installs those that are missing, and says so first.
define install-missing
	@missing=; for package in $(1); do \
		dpkg-query -W -f '$${Status}' "$$package" 2>/dev/null | grep -q 'ok installed' || missing="$$missing $$package"; \
	done; \
	if [ -n "$$missing" ]; then \
		if ! command -v apt-get >/dev/null; then \
			echo "this is neither Debian nor Ubuntu: install what these packages hold, then go on:$$missing" >&2; exit 1; \
		elif [ "$$(id -u)" -ne 0 ]; then \
			echo "as root: apt-get install --no-install-recommends$$missing" >&2; exit 1; \
		fi; \
		echo "installing:$$missing"; \
		apt-get update -qq && \
		DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends $$missing >/dev/null; \
	fi
endef

# $(1): name. $(2): version. $(3): installs that client into the directory where it is run.
define fetch-client
	@if [ ! -e "$(TEST_CLIENTS)/$(1)/.$(2)" ]; then \
		echo "fetching $(1) $(2)"; \
		rm -rf "$(TEST_CLIENTS)/$(1)" "$(TEST_CLIENTS)/new" && mkdir -p "$(TEST_CLIENTS)/new" && \
		( cd "$(TEST_CLIENTS)/new" && { $(3); } >/dev/null 2>&1 && touch ".$(2)" ) && \
		mv "$(TEST_CLIENTS)/new" "$(TEST_CLIENTS)/$(1)" || echo "that failed: its test will say UNTESTED"; \
	fi
endef

# $(1): packages that only Debian's next release has; unpacked where it is run. Nothing of it is installed.
define fetch-from-next-release
mkdir -p lists/partial && \
	site=$$(apt-get indextargets --format '$$(SITE)' 'Created-By: Packages' | head -n 1) && \
	echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $$site trixie main" > sources.list && \
	apt="apt-get -qq -o Dir::Etc::sourcelist=$$PWD/sources.list -o Dir::Etc::sourceparts=/dev/null -o APT::Sandbox::User=root" && \
	apt="$$apt -o Dir::State::lists=$$PWD/lists -o Dir::Cache=$$PWD/cache" && \
	$$apt update && $$apt download $(1) && for package in ./*.deb; do dpkg-deb -x "$$package" . || exit 1; done && \
	rm -rf lists cache ./*.deb
endef

# PostgreSQL with all libraries that it needs on a machine that has none; unpacked where it is run.
define fetch-postgresql
mkdir -p cache/archives/partial && \
	get="apt-get -qq -y -o Dir::State::status=/dev/null -o Dir::Cache=$$PWD/cache -o Debug::NoLocking=1" && \
	get="$$get -o APT::Sandbox::User=root install --download-only --no-install-recommends postgresql" && \
	{ $$get || { apt-get update -qq && $$get; }; } && \
	rm -f cache/archives/libllvm* cache/archives/libperl* cache/archives/libz3* && \
	for package in cache/archives/lib*.deb cache/archives/postgresql-[0-9]*.deb \
		cache/archives/postgresql-client-[0-9]*.deb cache/archives/tzdata*.deb cache/archives/zlib1g*.deb; do \
		dpkg-deb -x "$$package" root || exit 1; done && \
	rm -rf cache root/usr/share/doc root/usr/share/man root/usr/share/locale root/usr/include
endef

setup-build: ## install missing build dependencies
	$(call install-missing,$(BUILD_PACKAGES))
	@if ! command -v "$(CARGO)" >/dev/null; then \
		install="curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain none"; \
		if [ "$(RUSTUP)" = no ]; then \
			echo "Rust is missing. Install it with" >&2; \
			echo "    $$install" >&2; \
			echo "the toolchain itself is fetched by the first build." >&2; \
			exit 1; \
		fi; \
		echo "installing rustup (https://rustup.rs) for Rust; \`make RUSTUP=no ...\` leaves that to you"; eval "$$install"; \
	fi
	@wanted=$$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml); \
	found=$$("$(CARGO)" --version | cut -d ' ' -f 2); \
	if [ "$$(printf '%s\n' "$$wanted" "$$found" | sort -V | head -n 1)" != "$$wanted" ]; then \
		echo "$(CARGO) is version $$found and $$wanted is needed: install rustup (https://rustup.rs), which fetches it" >&2; \
		exit 1; \
	fi

setup-test: setup-build ## install missing test dependencies
	$(call install-missing,$(TEST_PACKAGES))
	@if [ "$(ARCH)" = x86_64 ] && [ ! -e "$(TEST_KERNEL)" ] && command -v apt-get >/dev/null; then \
		package=$$(apt-cache depends linux-image-cloud-amd64 2>/dev/null | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p' | head -n 1); \
		if [ -z "$$package" ]; then \
			echo "no kernel package for virtual machines here: their tests will say UNTESTED"; \
		else \
			echo "fetching a kernel for virtual machines: $$package"; \
			rm -rf "$(TEST_KERNEL).new" && mkdir -p "$(TEST_KERNEL).new" && \
			( cd "$(TEST_KERNEL).new" && get="apt-get download -qq -o APT::Sandbox::User=root $$package" && \
				{ $$get 2>/dev/null || { apt-get update -qq && $$get; }; } && dpkg-deb -x ./*.deb . && rm -f ./*.deb ) && \
			mv "$(TEST_KERNEL).new" "$(TEST_KERNEL)" || echo "that failed: their tests will say UNTESTED"; \
		fi; \
	fi
	$(call fetch-client,python-sdk,$(PYTHON_SDK),python3 -m pip install --target . docker==$(PYTHON_SDK))
	$(call fetch-client,dockerode,$(DOCKERODE),npm install --prefix . --ignore-scripts --no-audit dockerode@$(DOCKERODE))
	$(call fetch-client,prometheus,debian,apt-get download -o APT::Sandbox::User=root prometheus && dpkg-deb -x ./*.deb .)
	$(call fetch-client,postgresql,debian,$(fetch-postgresql))
	$(call fetch-client,restic,debian,apt-get download -o APT::Sandbox::User=root restic && dpkg-deb -x ./*.deb . && rm ./*.deb)
	$(call fetch-client,secilc,debian,apt-get download -o APT::Sandbox::User=root secilc libsepol2 && for package in *.deb; do dpkg-deb -x $$package .; done)
	$(call fetch-client,apparmor,debian,apt-get download -o APT::Sandbox::User=root apparmor && dpkg-deb -x ./*.deb .)
	$(call fetch-client,openssh,debian,apt-get download -o APT::Sandbox::User=root openssh-server libwrap0 && for package in *.deb; do dpkg-deb -x $$package .; done)
	$(call fetch-client,buildx,$(BUILDX),$(call fetch-from-next-release,docker-buildx=$(BUILDX) docker-compose=$(COMPOSE)))

# $(1): the directory of the built programs. $(2): the archive.
define pack-demo-image
	@"$(1)/skep-image-pack" "$(1)/whoami" whoami:latest "$(2)" 80/tcp >/dev/null
endef

# $(1): the profile of Cargo.toml. $(2): its directory.
define build-programs
	"$(CARGO)" build --profile $(1) --locked -p skep -p skep-whoami -p skep-image
	@mkdir -p target
	@# Renamed into place: a running binary can't be written to.
	@install -s -m 755 "$(BUILT)/$(2)/skep" target/skep.new && mv -f target/skep.new target/skep
	@if ldd target/skep 2>/dev/null | grep -q '=>'; then echo "target/skep is not static" >&2; exit 1; fi
	$(call pack-demo-image,$(BUILT)/$(2),target/whoami.tar)
	@ls -l target/skep target/whoami.tar | awk '{ printf "%s: %.1f MB\n", $$NF, $$5 / 1e6 }'
endef

build: setup-build ## build the program quickly, to try it out: target/skep, and the demo image: target/whoami.tar
	$(call build-programs,dev,debug)

dist: setup-build ## build the program as users get it: optimised, after several times as long
	$(call build-programs,release,release)

release: setup-build ## make packages, archives and the installation script for all architectures: target/dist (PROFILE=dev tries it)
	$(call install-missing,$(RELEASE_PACKAGES))
	@PROFILE="$(or $(PROFILE),release)" ARCHS="$(ARCHS)" FORMATS="$(FORMATS)" RELEASES="$(RELEASES)" CARGO="$(CARGO)" deploy/release/release.sh

demo: build ## create a cluster of three nodes on this machine, demonstrate it, and remove it (root)
	./target/skep lab demo

test: setup-test compile-tests ## run every test (root, for those that make namespaces and containers)
	@# nextest gives each test a process. Without it one follows the other: some count what their process uses, and
	@# virtual machines and clusters need the machine for themselves.
	@# What a test could not try here it prints as UNTESTED; nobody reads the output of tests that pass, so it is told last.
	@if "$(CARGO)" nextest --version >/dev/null 2>&1; then \
		log="$(OUT)/nextest/default/junit.xml"; rm -f "$$log"; \
		"$(CARGO)" nextest run $(TESTS) --no-fail-fast && \
			"$(CARGO)" test $(TESTS) --doc --quiet; \
		ended=$$?; \
	else \
		log="$(OUT)/test.log"; \
		{ "$(CARGO)" test $(TESTS) --no-fail-fast -- --show-output --test-threads=1; echo $$? > "$$log.status"; } 2>&1 | \
			tee "$$log"; \
		ended=$$(cat "$$log.status"); \
	fi; \
	untested=$$(grep -o 'UNTESTED: [^<]*' "$$log" | sort -u); printf '%s\n' "$$untested" > "$(OUT)/untested.txt"; \
	echo "UNTESTED on this machine: $$(printf '%s' "$$untested" | grep -c .)"; \
	[ -z "$$untested" ] || printf '%s\n' "$$untested"; \
	exit "$$ended"

# After `make test`: fails if it could not try something that .ci/untested.txt does not list.
untested:
	"$(CARGO)" xtask untested "$(OUT)/untested.txt"

compile-tests: setup-build ## compile all tests, and the program and the image that cluster tests use
	"$(CARGO)" test $(TESTS) --no-run --quiet
	$(call pack-demo-image,$(TESTED),$(TESTED)/whoami.tar)

sim: setup-build ## simulate managers under faults: SEEDS=1000 runs so many, SEED=123 repeats one
	SKEP_SIM_SEED="$(SEED)" SKEP_SIM_SEEDS="$(or $(SEEDS),100)" \
		"$(CARGO)" test --profile simulation --locked -p skep-manager --lib -- --nocapture raft::sim::

chaos: setup-test compile-tests ## kill, cut off, slow down, fill up and remove nodes of a cluster for MINUTES=10: nothing acknowledged may be lost (root)
	@"$(TESTED)/chaos" --minutes "$(MINUTES)" $(if $(SEED),--seed "$(SEED)")

soak: setup-test compile-tests ## create and remove everything on one node for DURATION=60 minutes: nothing may grow (root)
	@"$(TESTED)/soak" --minutes "$(DURATION)"

test-upgrade: setup-test ## replace the nodes of a cluster of an earlier version one by one: the last tag, or FROM=commit (root)
	@[ -n "$(FROM)" ] || { echo "there is no tag yet: give FROM=commit" >&2; exit 1; }
	@rm -rf "$(EARLIER)" && git worktree prune
	git worktree add --quiet --detach "$(EARLIER)" "$(FROM)"
	@# Into a directory of its own: cargo gives the crates of both versions the same names, and compares only times.
	cd "$(EARLIER)" && CARGO_TARGET_DIR="$(abspath $(OUT))/earlier" CARGO_PROFILE_DEV_DEBUG=0 "$(CARGO)" build --locked -p skep
	@git worktree remove --force "$(EARLIER)"
	"$(CARGO)" build --locked -p skep -p skep-whoami -p skep-image -p skep-tests
	$(call pack-demo-image,$(TESTED),$(TESTED)/whoami.tar)
	@"$(TESTED)/upgrade" --from "$(OUT)/earlier/$(ARCH)-unknown-linux-gnu/debug/skep"

test-vm: setup-test compile-tests ## run the tests that need virtual machines alone (root)
	"$(CARGO)" test --locked -p skep-tests --test clusters machines:: -- --nocapture

test-install: setup-test ## install, upgrade and remove Skep in three virtual machines with Debian (root)
	$(call install-missing,debootstrap)
	$(MAKE) release PROFILE=dev ARCHS="$(ARCH)"
	"$(CARGO)" build --locked -p skep-whoami -p skep-image
	$(call pack-demo-image,$(TESTED),$(TESTED)/whoami.tar)
	tests/install/run.sh "$(OUT)/dist" "$(abspath $(OUT))/test-debian" "$(TESTED)/whoami.tar"

test-arm64: ## run the ARM64 program of `make release` in an emulated machine: a cluster, a build and containers
	$(call install-missing,cpio kmod qemu-system-arm)
	tests/arm64/run.sh "$(OUT)"/dist/skep-*-linux-aarch64.tar.gz "$(OUT)/test-arm64"

test-migration: setup-test compile-tests ## take over a Docker Swarm of five nodes in both ways, and count the failed requests (root)
	tests/migrate/run.sh at-once "$(TESTED)" "$(TEST_CLIENTS)/postgresql/root"
	tests/migrate/run.sh node-by-node "$(TESTED)" "$(TEST_CLIENTS)/postgresql/root"

test-dockerfiles: setup-test compile-tests ## build real Dockerfiles beside Docker's own engine, with packages from the network (root)
	$(call install-missing,debootstrap)
	"$(CARGO)" test --locked -p skep-tests --test clusters dockerfiles:: -- --ignored --nocapture

test-programs: setup-test compile-tests ## run Ansible, testcontainers, buildx and Traefik with a node (root)
	$(call fetch-client,ansible,$(ANSIBLE),python3 -m pip install --target . ansible==$(ANSIBLE) docker==$(PYTHON_SDK) jsondiff pyyaml)
	$(call fetch-client,testcontainers-python,$(TESTCONTAINERS),python3 -m pip install --target . testcontainers==$(TESTCONTAINERS))
	$(call fetch-client,testcontainers-node,$(TESTCONTAINERS_NODE),npm install --prefix . --ignore-scripts --no-audit testcontainers@$(TESTCONTAINERS_NODE))
	$(call fetch-client,current-buildx,$(CURRENT_BUILDX),micromamba create -y -p "$$PWD/all" -c conda-forge docker-buildx=$(CURRENT_BUILDX) && cp all/bin/docker-buildx . && rm -rf all)
	$(call fetch-client,traefik,$(TRAEFIK),micromamba create -y -p "$$PWD/all" -c conda-forge traefik=$(TRAEFIK) && mkdir bin && mv all/bin/traefik bin/ && rm -rf all)
	"$(CARGO)" test --locked -p skep-tests --test clusters tools:: -- --include-ignored --nocapture

fuzz: setup-build ## feed damaged and hostile input to parsers, each for SECONDS=300; TARGETS="dns compose" selects some
	$(call install-missing,g++)
	@# Build scripts take no part: the target is named.
	RUSTFLAGS="$(FUZZED)" "$(CARGO)" build --manifest-path fuzz/Cargo.toml --locked --target-dir "$(OUT)/fuzz"
	@for target in $(TARGETS); do \
		found="$(OUT)/fuzz/found/$$target"; mkdir -p "$$found"; \
		seeds=$$([ ! -d "fuzz/seeds/$$target" ] || echo "fuzz/seeds/$$target"); \
		"$(OUT)/fuzz/$(ARCH)-unknown-linux-gnu/debug/$$target" -max_total_time=$(SECONDS) -timeout=10 -verbosity=0 -print_final_stats=1 \
			-artifact_prefix="$(OUT)/fuzz/$$target-" "$$found" $$seeds || exit 1; \
	done

$(DENY_ROOT)/bin/cargo-deny: | setup-build
	@echo "compiling cargo-deny $(DENY_VERSION); this takes about two minutes, once"
	CARGO_PROFILE_DEV_DEBUG=0 "$(CARGO)" install --quiet --locked --debug --root "$(DENY_ROOT)" --target-dir "$(DENY_ROOT)/build" cargo-deny@$(DENY_VERSION)
	@rm -rf "$(DENY_ROOT)/build"

licences: setup-build $(DENY) ## check the licences and sources of all dependencies: deny.toml
	CARGO="$(CARGO)" "$(DENY)" --locked check licenses sources

advisories: setup-build $(DENY) ## check all dependencies for known vulnerabilities; fetches their list
	CARGO="$(CARGO)" "$(DENY)" --locked check advisories

verify: licences ## licences, format, tidy, clippy with warnings as errors, documentation
	"$(CARGO)" xtask verify

bench: setup-test dist compile-tests ## measure, side by side with Docker Swarm; the results go to docs/benchmarks.md (root)
	unshare --mount "$(TESTED)/peer-bench"
	@# What was mounted there went with the namespace.
	@rmdir /run/skep-lab /var/lib/skep-lab 2>/dev/null || true

bench-net: setup-test dist compile-tests ## measure the throughput of networks, beside Docker's; the results go to docs/benchmarks.md (root)
	unshare --mount "$(TESTED)/peer-bench" networks
	@rmdir /run/skep-lab /var/lib/skep-lab 2>/dev/null || true

install: ## put the built program with its unit, settings, manual pages and completions in place: PREFIX, DESTDIR
	@[ -x "$(PROGRAM)" ] || { echo "there is no $(PROGRAM): run \`make dist\` first" >&2; exit 1; }
	install -D -m 755 "$(PROGRAM)" "$(DESTDIR)$(PREFIX)/bin/skep.new"
	mv -f "$(DESTDIR)$(PREFIX)/bin/skep.new" "$(DESTDIR)$(PREFIX)/bin/skep"
	install -d "$(DESTDIR)$(UNITDIR)" "$(DESTDIR)/etc/skep" "$(DESTDIR)$(PREFIX)/share/man/man1" "$(DESTDIR)$(ZSHDIR)" \
		"$(DESTDIR)$(PREFIX)/share/bash-completion/completions" "$(DESTDIR)$(PREFIX)/share/fish/vendor_completions.d"
	sed 's|/usr/local/bin/skep|$(PREFIX)/bin/skep|' deploy/release/skep.service > "$(DESTDIR)$(UNITDIR)/skep.service"
	[ -e "$(DESTDIR)/etc/skep/skep.toml" ] || install -m 644 docs/skep.toml "$(DESTDIR)/etc/skep/skep.toml"
	"$(GENERATOR)" manual "$(DESTDIR)$(PREFIX)/share/man/man1"
	"$(GENERATOR)" completion bash > "$(DESTDIR)$(PREFIX)/share/bash-completion/completions/skep"
	"$(GENERATOR)" completion zsh > "$(DESTDIR)$(ZSHDIR)/_skep"
	"$(GENERATOR)" completion fish > "$(DESTDIR)$(PREFIX)/share/fish/vendor_completions.d/skep.fish"
	@if [ -z "$(DESTDIR)" ] && [ -d /run/systemd/system ]; then \
		systemctl daemon-reload; echo "start it with: systemctl enable --now skep"; \
	fi

uninstall: ## remove the installed files; data and settings stay
	rm -f "$(DESTDIR)$(PREFIX)/bin/skep" "$(DESTDIR)$(UNITDIR)/skep.service" "$(DESTDIR)$(ZSHDIR)/_skep" \
		"$(DESTDIR)$(PREFIX)/share/bash-completion/completions/skep" \
		"$(DESTDIR)$(PREFIX)/share/fish/vendor_completions.d/skep.fish" \
		"$(DESTDIR)$(PREFIX)/share/man/man1/skep.1" "$(DESTDIR)$(PREFIX)/share/man/man1/skep-"*.1

clean: ## remove everything that was built
	"$(CARGO)" clean
	rm -rf target
