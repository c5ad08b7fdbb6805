CARGO ?= cargo

help:
	@echo 'make setup   install what the tests and the demo need (Debian 12, as root or with sudo)'
	@echo 'make build   build the programs'
	@echo 'make demo    upgrade a small fleet under load on this machine, move its traffic, and show what happens'
	@echo 'make playground   the same fleet to practise on, until Ctrl-C; OPTIONS=--help lists what can be chosen'
	@echo 'make playground-stop   end it from another terminal'
	@echo 'make test    formatting, lints and tests, on real PostgreSQL; THIRD=all for all of tests/thirds, not one third'
	@echo 'make simulate SEEDS=n FIRST=k   coordinators, agents, networks, disks and clocks from a seed, under every kind of fault'
	@echo 'make switchover-faults   ten switchovers under load, and kill everything at every step of one (long)'
	@echo 'make crash-matrix   kill everything at every step of an upgrade (long)'
	@echo 'make partitions   cut the network between hosts at every step of a switchover (long; as root)'
	@echo 'make patroni   old and new clusters that are run by real Patroni, with all their cases (long)'
	@echo 'make matrix   other majors the whole way: 13 and 15 to 19, to 17, 18 and 19 (long; needs micromamba)'
	@echo 'make ddl   what changes definitions while an upgrade goes on, on a whole fleet, with an index on a gigabyte of rows (long)'
	@echo 'make releases   fleets of every released version go on under today'"'"'s programs'
	@echo 'make bench   measure a conversion and the stall of a switchover'
	@echo 'make bench-group   measure three coordinators before 10, 100 and 1,000 simulated agents, the leader killed again and again (long)'
	@echo 'make deb      Debian packages of agent and coordinator in target/packages'
	@echo 'make rpm      the same for the RHEL family'
	@echo 'make audit    look the dependencies up for known faults, licenses and sources'
	@echo 'make lint-ansible   ansible-lint, at its profile production'
	@echo 'make hosts   Debian systemd containers, with and without Patroni, installed by Ansible over ssh, upgraded, one powered off on the way (as root)'
	@echo 'make clean   remove what was built'

setup:
	tests/setup/all.sh

build:
	$(CARGO) build --workspace --bins

demo: setup
	$(CARGO) build --workspace --bins
	$(CARGO) run --bin demo

playground: setup
	$(CARGO) build --workspace --bins
	$(CARGO) run --bin playground -- $(OPTIONS)

playground-stop:
	$(CARGO) run --quiet --bin playground -- --stop

# Two things at a time: long parts of what cargo does keep one processor busy. The programs are built together with the tests, with
# the features that tests give their libraries: otherwise all these libraries would be built twice.
test: export PGLEAP_NEXT_MAJOR = 19
test: export PGLEAP_PACKAGES = chromium chromium-driver fonts-dejavu-core
test: setup
	$(CARGO) fmt --all --check
	$(MAKE) --no-print-directory -j 2 test-programs test-tools
	CARGO="$(CARGO)" tests/setup/released.sh
	PGLEAP_HOST_ROOT="$$(tests/setup/hosts_ready.sh)" CARGO="$(CARGO)" tests/run.sh

test-tools:
	+CARGO="$(CARGO)" tests/setup/hosts_ready.sh tools

test-programs:
	+$(CARGO) build --workspace --bins --tests

simulate: export SEEDS ?= 500
simulate: export FIRST ?= 1
simulate: export TRACE ?=
simulate:
	$(CARGO) test --profile simulation -p pgleap --lib -- simulation::seeds --exact --nocapture

switchover-faults: setup
	$(CARGO) build --workspace --bins
	PGLEAP_SWITCHOVERS=10 $(CARGO) test -p pgleap-tests --test fleets -- switchover:: --nocapture
	$(CARGO) test -p pgleap-tests --test fleets -- --skip patroni_failover:: many_poolers:: failover:: --include-ignored --nocapture
	PGLEAP_FAULTS=all $(CARGO) test -p pgleap-tests --test fleets -- switchover_faults:: --nocapture

crash-matrix: setup
	$(CARGO) build --workspace --bins
	PGLEAP_CRASHES=all $(CARGO) test -p pgleap-tests --test fleets -- crash_matrix:: stopped_leader:: kill_agents:: kill_leader:: cancel:: --include-ignored --nocapture

partitions: setup
	$(CARGO) build --workspace --bins
	PGLEAP_PARTITIONS=all $(CARGO) test -p pgleap-tests --test fleets -- partitions:: --nocapture

patroni: export PGLEAP_FAILOVERS = all
patroni: export PGLEAP_PACKAGES = barman curl dnsmasq-base keepalived pgbackrest
patroni: setup
	$(CARGO) build --workspace --bins
	$(CARGO) test -p pgleap-tests --test fleets -- --skip hosts_patroni:: patroni:: patroni_new:: patroni_seed:: patroni_backup:: patroni_failover:: failover_slots:: patroni_harness:: virtual_addresses:: --include-ignored --nocapture
	$(CARGO) test -p pgleap-tests --test fleets -- run_twice:: --ignored --nocapture

matrix: export PGLEAP_MAJORS = 13 17-older 19
matrix: setup
	$(CARGO) build --workspace --bins
	PGLEAP_MATRIX=all $(CARGO) test -p pgleap-tests --test fleets -- --skip crash_matrix:: matrix:: --nocapture
	$(CARGO) test -p pgleap-tests --test fleets -- next_operation::cluster_is --include-ignored --nocapture

ddl: export PGLEAP_DDL_SEED ?= $(shell date +%s)
ddl: setup
	$(CARGO) build --workspace --bins
	$(CARGO) test -p pgleap-tests --test fleets -- ddl:: --include-ignored --nocapture

releases: setup
	$(CARGO) build --workspace --bins
	CARGO="$(CARGO)" tests/setup/released.sh
	PGLEAP_RELEASES=all $(CARGO) test -p pgleap-tests --test fleets -- released:: --nocapture

bench: export PGLEAP_PACKAGES = curl dnsmasq-base keepalived
bench: setup
	$(CARGO) build --release --workspace --bins
	$(CARGO) run --release --bin bench
	$(CARGO) run --release --bin bench -- secrets
	$(CARGO) run --release --bin bench -- large
	$(CARGO) run --release --bin bench_tables
	$(CARGO) build --workspace --bins --test fleets
	$(CARGO) test --workspace --test fleets -- clients:: other_ways:: virtual_addresses:: shared_poolers:: by_hand:: --include-ignored --nocapture --test-threads 1

bench-group: setup
	$(CARGO) build --release -p pgleap -p pgleap-tests --bins
	$(CARGO) run --release -p pgleap-tests --bin bench_group

# PROFILE=dev is quicker, for tests.
deb rpm: export PROFILE ?= release
deb rpm:
	$(CARGO) build --profile $(PROFILE) -p pgleap-agent -p pgleap --bins
	packaging/build.sh $@

audit:
	CARGO="$(CARGO)" tests/setup/audit.sh

lint-ansible:
	PATH="$$(tests/setup/ansible.sh):$$PATH" sh -c 'cd ansible && ansible-lint'

hosts: setup
	$(CARGO) build --workspace --bins
	PGLEAP_HOST_ROOT="$$(tests/setup/hosts_ready.sh)" $(CARGO) test -p pgleap-tests --test fleets -- hosts:: hosts_patroni:: --include-ignored --nocapture

clean:
	$(CARGO) clean

.PHONY: help setup build demo playground playground-stop test test-tools test-programs simulate switchover-faults crash-matrix partitions patroni matrix ddl releases bench bench-group deb rpm audit lint-ansible hosts clean
