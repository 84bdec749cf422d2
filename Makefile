# The everyday commands. The scripts in .ci do the work, and also run on their own.

.PHONY: help run cells test lint fmt docs site check check-long bench sql release optimized package

help: ## List these commands
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

run: ## Build and run the broker with an embedded PostgreSQL. Flags: ARGS="--port 7000"
	@.ci/start $(ARGS)

cells: ## Run two cells (Patroni, PostgreSQL and brokers) behind HAProxy, with temporary data
	@packaging/cells/install
	@packaging/cells/start.py $(ARGS)

test: ## Run the tests. Only some: ARGS="--test it -- push::"
	@.ci/test $(ARGS)

lint: ## Check formatting, and run clippy, ruff and mypy
	@.ci/lint

fmt: ## Format the Rust code
	cargo fmt

docs: ## Regenerate docs/reference/configuration.md, docs/reference/cli.md and docs/reference/schema.sql
	@.ci/setup
	REGENT_UPDATE_DOCS=1 cargo test --locked --workspace --lib reference
	cargo build --locked --package regent
	docs/schema/generate "$${CARGO_TARGET_DIR:-target}/debug/regent"

site: ## Build the manual as a website in target/site, and check its links. To browse it: ARGS=--serve
	@.ci/install git python3
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/install python3-venv
	@packaging/site/build $(ARGS)

check: ## Run the CI gate. Only some steps: ARGS="lint console". Their names: ARGS=--list
	@.ci/run $(ARGS)

check-long: ## Run the CI gate and the long checks (several hours). One part: ARGS=failover
	@.ci/run --long $(ARGS)

bench: ## Run the benchmarks (about an hour after the build) and update their pages. Repeat a part: ARGS=sizing
	@.ci/bench $(ARGS)

sql: ## Open psql on the database of `make run`
	@.ci/sql $(ARGS)

release: ## Build target/release/regent, with link-time optimisation
	@.ci/setup --build-only
	cargo build --locked --release --package regent

optimized: ## Build target/optimized/regent, the fastest build, with profile-guided optimisation
	@packaging/optimize

package: ## Build the archive and the Debian package, with regent and regent-load, and the clients' packages in target/packages
	@packaging/release
