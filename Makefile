# What a developer runs. `make check test-long test-packages` is the gate.
# The gate writes nothing outside target/.

.PHONY: quick check lint test test-long test-production fix fuzz planted-bugs evidence docs demo
.PHONY: deb release test-packages

# After each small change: without the simulator, the model checker and the clusters of the Raft adapter.
quick: lint
	cargo test --workspace --exclude 'holdfast-*-model' --lib -- --quiet --skip simulation:: --skip raft::tests::

check: lint
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps
	$(MAKE) test

lint:
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets -- -D warnings

test:
	cargo test --workspace

# The long and the privileged tests, which `cargo test` ignores. As root, they mount file systems, create
# networks and boot containers. The first command builds the programs that they start.
test-long:
	cargo test --workspace --no-run
	@if [ "$$(id -u)" = 0 ]; then cargo test --workspace --lib -- --ignored ::as_root_; \
	else echo "Left out: the unit tests that need root."; fi
	cargo test --workspace --no-fail-fast --test acceptance --test bad_input --test shim -- --ignored

# With the real programs that surround Holdfast in production. Installs them, and needs root.
test-production:
	tests/production/install
	cargo test --workspace --no-run
	HOLDFAST_REQUIRE_SAMBA=1 cargo test --workspace --test acceptance production:: -- --ignored --test-threads 1

# How long each fuzz target runs.
FUZZ_SECONDS ?= 60

fuzz:
	tests/fuzz/run $(FUZZ_SECONDS)

# Plants bugs in a copy of the sources, and checks that the tests catch them. BUGS="one another" names some.
planted-bugs:
	tests/planted-bugs/run $(BUGS)

# Runs the long checks and the benchmarks, and writes their results into the documents. It continues after an
# interruption. RUNS="bench-* storm" names some.
evidence:
	set -f; tests/evidence $(RUNS)

fix:
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty

docs:
	cargo doc --workspace --no-deps --open

demo:
	cargo run --bin demo

# The package for Debian, in the directory above. Needs debhelper. Build it on the oldest Debian on which it
# has to run. Rust is not checked for, because it comes from rustup.
deb:
	dpkg-buildpackage --build=binary --no-sign --no-check-builddeps

# A .deb, an .rpm, a tarball and their checksums, in target/packages. CONTRIBUTING.md says what it needs.
release:
	packaging/release

# Makes a release of the programs that the tests have built, and checks it. Needs root.
test-packages:
	tests/packages/run
