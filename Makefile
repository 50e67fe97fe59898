# What a developer runs. `make check` is CI. It writes nothing outside target/.
# The tests need cargo-nextest: cargo install --locked cargo-nextest

.PHONY: quick check lint test test-readme test-long test-production fix fuzz planted-bugs evidence docs demo
.PHONY: test-status test-ordinary-days test-storage deb release test-packages images test-containers

# Always with `--workspace`: other features would compile the dependencies again.
NEXTEST = cargo nextest run --workspace
# The simulator, the model checker, and the scripts and properties of the replicated state.
COMPUTATIONS = test(/^simulation::/) | package(/-model$$/) | binary(state)

# After each small change: without the simulator, the model checker and the clusters of the Raft adapter.
quick:
	$(NEXTEST) -E 'kind(lib) - ($(COMPUTATIONS)) - test(raft::tests::)'

# The README's command leaves half of the processor time unused, so lint runs beside it. cargo-nextest then
# runs the tests marked `Ci`, which that command skips.
check:
	cargo test --workspace --no-run
	$(MAKE) --jobs 2 --output-sync test-readme lint
	$(NEXTEST) -E 'test(/^\[ci/)'

test-readme:
	timeout 20m cargo test --workspace

lint:
	cargo fmt --all -- --check
	nice -n 19 cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" nice -n 19 cargo doc --workspace --no-deps

# The short tests, and those with clusters that each promise needs. As root, they mount file systems, create
# networks and boot containers.
test:
	$(NEXTEST)

# All others.
test-long:
	$(NEXTEST) --profile long
	$(NEXTEST) --profile long --ignore-default-filter --run-ignored only -E 'test(simulation::long_)'
	@if [ "$$(id -u)" != 0 ]; then echo "Left out: the unit tests that need root, and the packages."; else \
	$(NEXTEST) --run-ignored only -E 'test(::as_root_)' && $(MAKE) test-packages; fi

# With the real programs that surround Holdfast in production. Installs them, and needs root.
test-production:
	tests/production/install
	HOLDFAST_REQUIRE_SAMBA=1 $(NEXTEST) --profile production --run-ignored all

# On real CephFS, GlusterFS, DRBD and OCFS2, and with a fence agent. Installs them, and needs root.
test-storage:
	.ci/run install-storage
	tests/roots/make
	tests/machine/make-kernel
	HOLDFAST_REQUIRE_SAMBA=1 $(NEXTEST) --release --test acceptance --profile storage --run-ignored all

# Whether the status is right about a damaged node, and an unhealthy node beside CTDB's scripts. Needs root.
test-status:
	.ci/run install-storage
	tests/roots/make 4.22
	HOLDFAST_REQUIRE_SAMBA=1 $(NEXTEST) --release --test acceptance --profile status --run-ignored all

# Whether Holdfast does harm where plain Samba or CTDB does none. Needs root. EVENTS="one another" names some.
# It runs three busy clusters at a time, and limits the waits of their clients, so it needs a release build.
test-ordinary-days:
	HOLDFAST_REQUIRE_SAMBA=1 $(NEXTEST) --release --test acceptance --profile ordinary-days --run-ignored all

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

# Builds the manual in target/book, and checks its links. Needs Python 3.10 or newer, and mdBook:
# cargo install --locked mdbook --version 0.5.2
.PHONY: book
book:
	mdbook build
	packaging/book check target/book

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

# The images `holdfast` and `holdfast-samba`, with Docker or podman.
images:
	cargo build --release --locked -p node -p shim
	packaging/images $${CARGO_TARGET_DIR:-target}/release

# The guides for containers, on Docker, podman and Kubernetes. Installs them, and needs root, pip and
# micromamba. SCENARIOS="docker kubernetes-ceph:death" names some.
test-containers:
	tests/containers/run $(SCENARIOS)

# The pictures of the README. Needs root, Samba, chromium and fonts-liberation.
.PHONY: pictures
pictures:
	cargo run --bin demo -- --svg docs/images/demo.svg
	UPDATE=1 HOLDFAST_REQUIRE_SAMBA=1 cargo test --workspace --test acceptance the_page_is_green -- --ignored
