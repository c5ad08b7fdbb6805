CARGO ?= cargo
export CARGO

# The profiles of .config/nextest.toml. Each has a target test-NAME.
GROUPS := quick ci agent upgrades application clients neighbors throughput faults crashes switchovers partitions patroni failovers seeds copy managed snapshots same-hosts versions releases packages harness

help:
	@echo 'make setup             install what most tests need (Debian 12, as root or with sudo)'
	@echo 'make build             build the binaries'
	@echo 'make demo              upgrade a small fleet under load on this machine, switch over and back'
	@echo 'make playground        the same fleet to practise on, until Ctrl-C; OPTIONS=--help lists the options'
	@echo 'make playground-stop   stop it from another terminal'
	@echo 'make test              formatting, linters, and the tests to run before each commit'
	@echo 'make test-GROUP        one group of tests; TEST=x selects those whose name contains x, KEEP=1 keeps their fleets'
	@echo '                       $(GROUPS)'
	@echo 'make test-rotating     the slice of a long group that this commit selects; repeat one with test-GROUP SLICE=i/n'
	@echo 'make test-all          `make test` and every group (hours); it continues where it stopped'
	@echo 'make simulate          the simulation with SEEDS=n seeds, starting at FIRST=k'
	@echo 'make swarm             real fleets with random features, DDL and faults: SEEDS=n seeds, starting at FIRST=k'
	@echo 'make bench             measure a conversion and the pause of a switchover'
	@echo 'make bench-scale       measure costs at sizes N and 10 N against their targets (as root); ROWS=x selects rows'
	@echo 'make bench-apply       measure how fast a backlog is applied, and the latency after a switchover'
	@echo 'make bench-copy        measure a logical copy, compared with a subscription and pgcopydb'
	@echo 'make bench-idle        measure what an idle operation costs'
	@echo 'make bench-application measure how long 5,000 statements and 5,000 functions take to try'
	@echo 'make bench-group       measure three coordinators with 10, 100 and 1,000 simulated agents (long)'
	@echo 'make deb, make rpm     packages of agent and coordinator in target/packages'
	@echo 'make audit             check the dependencies for advisories, licenses and sources'
	@echo 'make lint-ansible      ansible-lint, with its profile production'
	@echo 'make clean             remove what was built'

# The steps of the set-up share apt's lock, and the groups would compete for the processors.
.NOTPARALLEL:

# What several groups share.
setup: setup-quick
	tests/setup/packages.sh jq nftables postgresql-15-partman postgresql-15-pgaudit postgresql-15-repack
	tests/setup/servers.sh 15-security patroni newest-pgbouncer

setup-quick: setup-servers
	tests/setup/rust.sh

setup-compiler:
	@command -v cc >/dev/null || tests/setup/packages.sh gcc libc6-dev

setup-servers:
	tests/setup/servers.sh 15 18

setup-oldest-major:
	tests/setup/servers.sh 10 11

setup-newest-major:
	tests/setup/servers.sh 19

setup-pgvector:
	tests/setup/servers.sh 16

setup-metrics:
	tests/setup/packages.sh prometheus

setup-versions: setup-pglogical
	tests/setup/servers.sh 10 11 12 13 14 16 17 17-older 19

setup-pglogical: setup-servers
	tests/setup/servers.sh 9.6
	tests/setup/pglogical.sh 9.6 15 18

setup-managed: setup-compiler
	tests/setup/servers.sh 11 14 15 18
	tests/setup/provider.sh 11 14 15 18

setup-snapshots: setup-managed build-aws
	tests/setup/servers.sh moto

setup-browser:
	tests/setup/packages.sh chromium chromium-driver fonts-dejavu-core

setup-addresses:
	tests/setup/packages.sh curl dnsmasq-base keepalived

setup-neighbors:
	tests/setup/packages.sh default-jre-headless libpostgresql-jdbc-java postgresql-15-pgq3
	tests/setup/debezium.sh

setup-backups:
	tests/setup/packages.sh barman curl pgbackrest

setup-zookeeper:
	tests/setup/packages.sh default-jre-headless libzookeeper-java

setup-vip-manager: setup-servers
	tests/setup/servers.sh vip-manager

setup-hosts: setup build-tests build-aws
	tests/setup/hosts.sh

setup-releases:
	tests/setup/released.sh programs

setup-packages: setup-hosts
	tests/setup/released.sh packages
	PROFILE=dev packaging/build.sh deb 2

# With all default members selected, every target enables the same features, and so reuses what the others have built.
BUILD := $(CARGO) build --bin pgleap --bin pgleap-agent

build: build-aws
	$(BUILD)

build-aws: setup-compiler
	$(CARGO) build -p pgleap-aws

build-tests: setup-quick
	$(CARGO) build --bins --tests

# Preparing for incremental builds would lengthen the first one.
demo playground: export CARGO_INCREMENTAL ?= 0

demo: setup-servers
	$(BUILD) --bin reaper --bin demo
	@$(CARGO) run --quiet --bin demo

# major OPTION,DEFAULT
major = $$(echo "$(OPTIONS)" | grep -oP -- '--$(1)[ =]+\K\S+' || echo $(2))

playground:
	@tests/setup/servers.sh $(call major,old,15) $(call major,new,18)
	$(BUILD) --bin reaper --bin playground
ifneq (,$(filter 9.6 --old=9.6,$(OPTIONS)))
	tests/setup/pglogical.sh 9.6 $(call major,new,18)
endif
ifneq (,$(filter --managed,$(OPTIONS)))
	tests/setup/provider.sh $(call major,old,15) $(call major,new,18)
endif
ifneq (,$(filter --patroni,$(OPTIONS)))
	tests/setup/servers.sh patroni
	tests/setup/hosts.sh
endif
	@$(CARGO) run --quiet --bin playground -- $(OPTIONS)

# Without cargo, which would wait for any build that is running.
playground-stop: PLAYGROUND := $(or $(CARGO_TARGET_DIR),target)/debug/playground
playground-stop:
	@if [ -x $(PLAYGROUND) ]; then $(PLAYGROUND) --stop; else echo 'No playground is running.'; fi

# The simulation of RDS, and a script for Patroni's Python. The linters' environment lacks moto, botocore and Patroni, so their types are not checked.
lint-python: CODE := tests/src/managed/rds
lint-python: SCRIPT := host/src/patroni/remove_keys.py
lint-python: setup-quick
	bin=$$(tests/setup/python.sh linters) && \
		$$bin/ruff format --no-cache --check --line-length 120 $(CODE) $(SCRIPT) && $$bin/ruff check --no-cache $(CODE) $(SCRIPT) && \
		$$bin/mypy --cache-dir target/mypy --strict --ignore-missing-imports $(SCRIPT) && \
		MYPYPATH=$(dir $(CODE)) $$bin/mypy --cache-dir target/mypy --strict --ignore-missing-imports -p $(notdir $(CODE))

lint: lint-python
	$(CARGO) fmt --all --check
	$(CARGO) clippy --all-targets --all-features -- -D warnings

test: lint test-quick

lint-aws: setup-compiler
	$(CARGO) clippy -p pgleap-aws --all-targets -- -D warnings

test-aws: setup-compiler
	$(CARGO) test -p pgleap-aws

$(GROUPS:%=test-%): test-%: build-tests
	tests/nextest.sh $* $(TEST) $(if $(SLICE),--partition slice:$(SLICE))

$(filter-out test-quick,$(GROUPS:%=test-%)): setup
test-agent: setup-pglogical setup-oldest-major setup-newest-major setup-pgvector
test-upgrades: setup-metrics
test-ci: setup-browser lint-aws
test-application: setup-oldest-major setup-browser
test-clients: setup-addresses
test-neighbors: setup-neighbors
test-patroni: setup-hosts setup-zookeeper setup-vip-manager
test-managed: setup-managed
test-snapshots: setup-snapshots test-aws
test-seeds: setup-backups
test-same-hosts: setup-hosts
test-copy test-versions: setup-versions
test-releases: setup-releases
test-packages: setup-packages

test-rotating:
	tests/slices.sh rotating

test-all:
	tests/slices.sh all

simulate: export SEEDS ?= 500
simulate: export FIRST ?= 1
simulate: export TRACE ?=
simulate: setup-compiler
	$(CARGO) test --profile simulation -p pgleap-coordinator --lib -- simulation::seeds --exact --nocapture

swarm: SEEDS ?= 5
swarm: FIRST ?= $$(date +%s)
swarm: setup setup-versions setup-managed build-tests
	first=$(FIRST); for seed in $$(seq $$first $$((first + $(SEEDS) - 1))); do \
		echo "seed $$seed"; PGLEAP_SWARM_SEED=$$seed tests/nextest.sh switchovers swarm::one_seed || exit; \
	done

bench: setup setup-addresses
	$(CARGO) build --release --features benchmarks --bins
	$(CARGO) run --release --features benchmarks --bin bench -- upgrade secrets large
	$(CARGO) run --release --features benchmarks --bin bench_tables
	$(CARGO) build --bins --tests
	PGLEAP_PROGRAMS=$(CURDIR)/target/release tests/nextest.sh default --no-capture \
		-E 'binary(=fleets) & test(/^(clients|other_ways|virtual_addresses|by_hand)::/)'

bench-scale: PROFILE ?= release
bench-scale: setup-servers setup-compiler
	$(CARGO) build --profile $(PROFILE) --features benchmarks --bins
	$(CARGO) run --profile $(PROFILE) --features benchmarks --bin bench -- scale $(ROWS)

bench-apply: PROFILE ?= release
bench-apply: setup-servers setup-compiler
	$(CARGO) build --profile $(PROFILE) --features benchmarks --bins
	$(CARGO) run --profile $(PROFILE) --features benchmarks --bin bench -- reads cached prewarm

bench-copy: PROFILE ?= release
bench-copy: setup-servers setup-compiler
	$(CARGO) build --profile $(PROFILE) --features benchmarks --bins
	peer=$$(tests/setup/newest.sh /usr/bin/pgcopydb) && PATH="$${peer%/*}:$$PATH" $(CARGO) run --profile $(PROFILE) --features benchmarks --bin bench -- copy

bench-idle: setup-servers
	$(CARGO) build --release --features benchmarks --bins
	$(CARGO) run --release --features benchmarks --bin bench -- idle

bench-application: setup-servers
	$(CARGO) build --release --features benchmarks --bins
	$(CARGO) run --release --features benchmarks --bin bench -- application

bench-group: setup-servers
	$(CARGO) build --release -p pgleap -p pgleap-tests --features benchmarks --bins
	$(CARGO) run --release -p pgleap-tests --features benchmarks --bin bench_group

# PROFILE=dev is quicker, for tests.
deb rpm: export PROFILE ?= release
deb rpm: setup-compiler
	$(CARGO) build --profile $(PROFILE) -p pgleap-agent -p pgleap-aws -p pgleap --bins
	packaging/build.sh $@

audit: setup-compiler
	tests/setup/audit.sh

lint-ansible:
	bin=$$(tests/setup/ansible.sh) && cd ansible && PATH="$$bin:$$PATH" ansible-lint

clean:
	$(CARGO) clean

.PHONY: help build build-aws build-tests demo playground playground-stop lint test $(GROUPS:%=test-%) lint-aws test-aws test-rotating test-all
.PHONY: setup setup-compiler setup-servers setup-versions setup-browser setup-addresses setup-neighbors setup-backups setup-hosts
.PHONY: setup-managed setup-snapshots setup-quick setup-zookeeper setup-vip-manager setup-oldest-major setup-newest-major setup-metrics setup-pgvector
.PHONY: setup-pglogical setup-releases setup-packages simulate swarm bench bench-scale bench-apply bench-copy bench-idle bench-group deb rpm audit lint-ansible clean
