# `make run` starts a database and `make test` runs the tests. CONTRIBUTING.md describes the other targets.
SHELL := /bin/bash
export CARGO_TARGET_DIR ?= $(HOME)/.cache/rutile/target
export RUTILE_VENV := $(HOME)/.cache/rutile/venv
RUN_ARGS ?=

.PHONY: setup setup-bench setup-instructions setup-dist libraries build build-pgo run lint audit doc book fmt check test-build test slt slt-peer fuzz-sql fuzz-plans fuzz-schedules fuzz-migration valgrind bench bench-tpch soak dist package check-dist

setup: ## Install the packages that building and testing need.
	@scripts/setup.sh

setup-bench: ## Also install the packages that the benchmarks and the profile-guided build need.
	@scripts/setup.sh bench

setup-instructions: ## Install only the packages that building and counting instructions need.
	@scripts/setup.sh instructions

setup-dist: ## Install the tools that make and check a release: its packages, its chart and its manual.
	@scripts/setup.sh dist

libraries: ## Use prebuilt RocksDB and Zstandard libraries if they are available.
	@scripts/rocksdb.sh
	@scripts/zstd.sh

build: libraries ## Build release/rutile and the test tools in the target directory.
	cargo build --release --locked --workspace --bins

build-pgo: ## Build the self-contained dist/rutile with profile-guided optimization.
	scripts/pgo-build.sh

ifeq ($(filter-out 0,$(QUICK)),)
RUN_PROFILE := release
FIRST_BUILD := 40 to 50 minutes on two 2.0 GHz cores, and 25 more if RocksDB has to be compiled. QUICK=1 builds a slow server sooner
else
RUN_PROFILE := quick
FIRST_BUILD := a third as long as without QUICK=1, about 17 minutes on two slow cores, and more if RocksDB has to be compiled
endif

run: ## Build and start a database, and print how to connect. Option: QUICK=1, an unoptimized build for a first look.
	@test -e $(CARGO_TARGET_DIR)/$(RUN_PROFILE)/rutile || echo "The first build takes $(FIRST_BUILD)."
	@scripts/setup.sh run
	cargo build --profile $(RUN_PROFILE) --locked --workspace --bin rutile
	@exec $(CARGO_TARGET_DIR)/$(RUN_PROFILE)/rutile playground $(RUN_ARGS)

# In the release profile, Clippy shares the procedural macros and the C libraries with the other builds.
lint: libraries ## Check formatting and Clippy's lints.
	cargo fmt --all --check
	cargo clippy --release --locked --workspace --all-targets -- -D warnings

audit: ## Check the dependencies for security advisories with cargo-deny. Option: ADVISORY_DB, a local clone of RustSec's.
	$(if $(ADVISORY_DB),GIT_CONFIG_COUNT=1 GIT_CONFIG_KEY_0='url.$(abspath $(ADVISORY_DB)).insteadOf' \
		GIT_CONFIG_VALUE_0=https://github.com/rustsec/advisory-db) cargo deny --locked check advisories

# Rustdoc links nothing. Any value of ROCKSDB_LIB_DIR keeps it from compiling the bundled RocksDB.
doc: export ROCKSDB_LIB_DIR ?= $(or $(shell sed -n 's/^ROCKSDB_LIB_DIR = "\(.*\)"/\1/p' .cargo/rocksdb.toml 2>/dev/null),/usr/lib)
doc: ## Build the API documentation and fail on warnings.
	RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps --lib

book: ## Build the manual in docs/ with mdBook, and check its links. Option: BOOK_DIR, the output directory.
	scripts/book.py $(or $(BOOK_DIR),$(CARGO_TARGET_DIR)/book)

fmt:
	cargo fmt --all

# `--lib` would also compile the libraries that have `test = false`, which `make test` leaves out.
WITHOUT_UNIT_TESTS = $(shell cargo metadata --no-deps --format-version 1 | python3 -c 'import json, sys; \
	print(*(package["name"] for package in json.load(sys.stdin)["packages"] \
	for target in package["targets"] if "lib" in target["kind"] and not target["test"]))')

check: libraries ## Check formatting, and run the unit tests and the SQL cases on a playground.
	cargo fmt --all --check
	scripts/test.sh --workspace $(addprefix --exclude ,$(WITHOUT_UNIT_TESTS)) --lib --no-fail-fast
	scripts/test.sh --workspace --test slt cases_against_one_store

test-build: libraries ## Compile the tests without running them.
	scripts/test.sh --workspace --no-run

test: setup ## Run the unit, SQL, cluster, fault and client tests.
	scripts/test.sh --workspace --no-fail-fast

slt: libraries ## Run only the SQL cases.
	scripts/test.sh --workspace --test slt

# The comparisons use a temporary MySQL server, unless MYSQL_PEER=host:port names a disposable one.
slt-peer: setup ## Run the SQL cases against MySQL.
	cargo build --release --locked --workspace --bin rutile-slt
	scripts/mysql.sh with $(CARGO_TARGET_DIR)/release/rutile-slt check

fuzz-sql: build ## Run random statements, compared with MYSQL_PEER=host:port if set. Options: FUZZ_SECONDS, FUZZ_SEED.
	RUTILE_BIN=$(CARGO_TARGET_DIR)/release/rutile $(CARGO_TARGET_DIR)/release/rutile-fuzz

fuzz-plans: setup build ## Search for plans that cost far more than MySQL's. Options: PLAN_QUERIES, FUZZ_ROUNDS, FUZZ_SEED.
	RUTILE_BIN=$(CARGO_TARGET_DIR)/release/rutile scripts/mysql.sh with $(CARGO_TARGET_DIR)/release/rutile-plans

fuzz-schedules: setup build ## Compare concurrent schedules on three nodes with MySQL. Options: SCHEDULES, SCHEDULE_MIX, FUZZ_SEED.
	RUTILE_BIN=$(CARGO_TARGET_DIR)/release/rutile scripts/mysql.sh with $(CARGO_TARGET_DIR)/release/rutile-schedules fuzz

fuzz-migration: setup build ## Migrate random databases from MySQL and back. Options: FUZZ_SECONDS, FUZZ_SEED, FUZZ_ROUNDS, MYSQL_PORT.
	RUTILE_BIN=$(CARGO_TARGET_DIR)/release/rutile $(RUTILE_VENV)/bin/python -B tests/clients/python/migration_generator.py \
		$(addprefix --seconds=,$(FUZZ_SECONDS)) $(addprefix --seed=,$(FUZZ_SEED)) $(addprefix --rounds=,$(FUZZ_ROUNDS)) \
		$(addprefix --mysql-port=,$(MYSQL_PORT)) $(if $(FUZZ_VERBOSE),--verbose)

valgrind: setup ## Run the tests of the modules with unsafe code under valgrind.
	scripts/valgrind.sh

# The benchmarks measure the executable of `make run`, and with PGO=1 also that of `make dist`.
bench: $(if $(PGO),build-pgo)
bench: export RUTILE_PGO_BIN ?= $(if $(PGO),$(CARGO_TARGET_DIR)/dist/rutile)
# Counting instructions needs no other database server.
ifeq ($(strip $(BENCH)),instructions)
bench: setup-instructions
else
bench: setup-bench
endif
bench: ## Run benchmarks beside MySQL and MariaDB, and print one table. Options: BENCH, their names; PGO=1.
	cargo build --release --locked --workspace --bin rutile $(if $(filter raw,$(BENCH)),--example raw-load)
	bench/run.sh $(BENCH)

bench-tpch: setup-bench ## Run TPC-H beside MariaDB and check the results against DuckDB. Option: TPCH_SCALE.
	cargo build --release --locked --workspace --bin rutile
	bench/tpch.sh

# Release 0.5.0, from which `make soak` upgrades.
PREVIOUS_RELEASE := 54dd3482
PREVIOUS_BIN := $(CARGO_TARGET_DIR)/previous-$(PREVIOUS_RELEASE)/rutile
$(PREVIOUS_BIN):
	rm -rf $(@D) && mkdir -p $(@D)/source
	git archive $(PREVIOUS_RELEASE) | tar -x -C $(@D)/source
	$(@D)/source/scripts/rocksdb.sh
	cd $(@D)/source && CARGO_TARGET_DIR=target cargo build --release --locked --workspace --bin rutile
	mv $(@D)/source/target/release/rutile $@
	rm -rf $(@D)/source

# Each part of the soak fits into a job of six hours, including a cold build. .github/workflows/scheduled.yml lists
# the parts too. Each command has one filter, so that scripts/test.sh fails if the filter matches no test.
SOAK_LARGE_PARTS := soak-large-transaction soak-large-rows soak-large-tables soak-large-queue
SOAK_PARTS := soak-raft-simulation soak-txn-simulation soak-valgrind soak-stores soak-nemesis soak-faults soak-proxy soak-profiles \
	soak-schema soak-schema-enumerations soak-security soak-upgrade soak-parsers soak-decoders soak-cases \
	$(SOAK_LARGE_PARTS)
.PHONY: $(SOAK_PARTS)
RELEASE_TEST := TEST_BUILD=release scripts/test.sh
SYSTEM_TEST := $(RELEASE_TEST) -p rutile-tests --test system
FAULT_SETTINGS := FAULTS=$${ROUNDS:-200} FAULT_SECONDS=$${FAULT_SECONDS:-3600} KILLS=10 SCALE_OUT_REGIONS=150 \
	PAUSE_SECONDS_MAX=10 STALL_SECONDS=70

soak: $(SOAK_PARTS) ## Run the randomized tests for hours. docs/internals/testing.md lists the parts and the options.

$(SOAK_PARTS): export TEST_TIMEOUT_SECONDS ?= 18000
$(SOAK_PARTS): setup

soak-raft-simulation:
	SIM_SEEDS=1-$${SIMULATIONS:-2000} SIM_EDGES=1 scripts/test.sh -p rutile-kv-sim --lib -- raft_tests:: --nocapture

soak-txn-simulation:
	SIM_SEEDS=1-$${SIMULATIONS:-2000} scripts/test.sh -p rutile-kv-sim --lib -- txn::tests::histories --nocapture
	scripts/test.sh -p rutile-kv-sim --lib -- txn::enumeration::all_schedules --ignored --nocapture

soak-valgrind: valgrind

soak-stores:
	SCALE_REGIONS=1000000 $(RELEASE_TEST) -p rutile-pd --test integration -- scale:: --nocapture
	COMMIT_ROUNDS=$${ROUNDS:-200} $(RELEASE_TEST) -p rutile --test integration -- multi_region_commits
	LINEAR_SEEDS=$$(seq -s, 1 $${SEEDS:-100}) $(RELEASE_TEST) -p rutile-kv-server --test integration -- linearizability:: --nocapture
	RUTILE_CRASH_ROUNDS=$${ROUNDS:-200} $(SYSTEM_TEST) -- transactions::crash:: --nocapture
	RUTILE_CRASH_ROUNDS=$${ROUNDS:-200} $(SYSTEM_TEST) -- sql::vector_index:: --nocapture

soak-nemesis:
	$(FAULT_SETTINGS) $(SYSTEM_TEST) -- fault::runs:: --nocapture --test-threads 1

soak-faults:
	$(FAULT_SETTINGS) $(SYSTEM_TEST) -- fault:: --skip fault::runs:: --skip previous_release --include-ignored --nocapture --test-threads 1

soak-proxy:
	$(FAULT_SETTINGS) PROXY_FAULT_PAIRS=1 $(SYSTEM_TEST) -- proxy:: --nocapture --test-threads 1
	SLT_PROXY_FILTER=.slt $(RELEASE_TEST) -p rutile-slt --test slt -- cases_with_a_move --nocapture

soak-profiles:
	PROFILE_SECONDS=$${PROFILE_SECONDS:-600} $(SYSTEM_TEST) -- operations::profiles::profiling_under_load --nocapture

soak-schema:
	SCHEMA_SOAK_SECONDS=$${SCHEMA_SOAK_SECONDS:-3600} $(SYSTEM_TEST) -- schema::soak:: --nocapture --test-threads 1
	SCHEMA_CHANGE_SEEDS=1-$${SCHEMA_SEQUENCES:-2000} $(SYSTEM_TEST) -- schema::random_changes::

soak-schema-enumerations:
	SCHEMA_ENUMERATION_SECONDS=$${SCHEMA_ENUMERATION_SECONDS:-3600} $(SYSTEM_TEST) -- schema::enumeration:: --nocapture --test-threads 1

soak-security:
	PRIVILEGE_FUZZ_SECONDS=$${PRIVILEGE_FUZZ_SECONDS:-1800} $(SYSTEM_TEST) -- sql::privilege_fuzz:: --nocapture
	TEXT_ROUNDS=$${TEXT_ROUNDS:-1000} $(SYSTEM_TEST) -- operations::logged_text:: --include-ignored
	PORT_FUZZ_SECONDS=$${PORT_FUZZ_SECONDS:-3600} $(SYSTEM_TEST) -- operations::port_fuzz:: --nocapture

soak-upgrade: export RUTILE_PREVIOUS_BIN ?= $(PREVIOUS_BIN)
soak-upgrade: $(if $(RUTILE_PREVIOUS_BIN),,$(PREVIOUS_BIN))
	$(SYSTEM_TEST) -- operations::rolling_upgrade::previous_release --ignored
	$(SYSTEM_TEST) -- fault::takeover::previous_release --ignored

soak-parsers:
	XML_FUZZ_SECONDS=$${XML_FUZZ_SECONDS:-3600} $(RELEASE_TEST) -p rutile-executor --lib -- load_xml::tests::fuzz
	FULLTEXT_FUZZ_SECONDS=$${FULLTEXT_FUZZ_SECONDS:-3600} $(RELEASE_TEST) -p rutile-expr --lib -- fulltext::tests::fuzz

soak-decoders:
	SPATIAL_FUZZ_SECONDS=$${SPATIAL_FUZZ_SECONDS:-3600} $(RELEASE_TEST) -p rutile-spatial --lib -- fuzz::
	VECTOR_FUZZ_SECONDS=$${VECTOR_FUZZ_SECONDS:-3600} $(RELEASE_TEST) -p rutile-expr --lib -- vector::tests::fuzz
	VECTOR_FUZZ_SECONDS=$${VECTOR_FUZZ_SECONDS:-3600} $(RELEASE_TEST) -p rutile-vector --lib -- keys::tests::fuzz

soak-cases:
	CLUSTER_SHARE=all $(RELEASE_TEST) -p rutile-slt --test slt -- cluster_ --nocapture
	CLUSTER_SHARE=all $(SYSTEM_TEST) -- clients::cluster:: --nocapture
	SLT_TIKV_FILTER=.slt $(RELEASE_TEST) -p rutile-slt --test slt -- cases_against_tikv
	SETTINGS_SEEDS=$${SETTINGS_SEEDS:-1-1000} $(SYSTEM_TEST) -- sql::time_zones::generator::

$(SOAK_LARGE_PARTS): soak-large-%: build
	RUTILE_BIN=$(CARGO_TARGET_DIR)/release/rutile bench/large.sh --full $*

EXECUTABLE ?= $(CARGO_TARGET_DIR)/dist/rutile
PACKAGE_DIR ?= $(CARGO_TARGET_DIR)/packages
book dist package check-dist: export PATH := $(HOME)/.cache/rutile/dist-tools/bin:$(PATH)

dist: setup-dist ## Build dist/rutile and pack it. After an interruption, it continues where it stopped.
	scripts/pgo-build.sh
	scripts/package.sh $(CARGO_TARGET_DIR)/dist/rutile $(PACKAGE_DIR)

package: ## Pack an executable as an archive, a Debian package and an image, without compiling. Options: EXECUTABLE, PACKAGE_DIR.
	scripts/package.sh $(EXECUTABLE) $(PACKAGE_DIR)

check-dist: ## Install and run the results of `make package`, and check the chart and the workflows. Option: PACKAGE_DIR.
	scripts/check-dist.sh $(PACKAGE_DIR)
	scripts/check-chart.sh
	actionlint
	shellcheck --external-sources scripts/{package,check-dist,pgo-build}.sh deploy/debian/{postinst,prerm,postrm}
