# What a developer runs. CONTRIBUTING.md explains the three test commands: check, release-check and search.
# `.ci/install COMMAND` installs what one of them needs.

.PHONY: check release-check search short-tests lint evidence fix docs demo deb release images

# What every change must pass. The short tests leave half of the processor time unused, so lint runs beside
# them. Always with `--workspace`: other features would compile the dependencies again.
check:
	cargo test --workspace --no-run
	$(MAKE) --jobs 2 --output-sync short-tests lint
	cargo nextest run --workspace -E 'test(/^\[ci/)'

# What a release must pass. PARTS="one another" selects parts. PACKAGES=DIRECTORY names a finished release.
release-check:
	@exec tests/checks/run release-check --parts '$(PARTS)' --packages '$(PACKAGES)'

# Looks for new failures. PARTS="one another" selects parts.
MINUTES ?= 60
search:
	@exec tests/checks/run search --parts '$(PARTS)' --minutes '$(MINUTES)'

short-tests:
	timeout 20m cargo test --workspace
	python3 -B -m unittest discover --buffer --start-directory tests/checks

lint:
	cargo fmt --all -- --check
	python3 -B tests/checks/lint_scripts.py
	nice -n 19 cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" nice -n 19 cargo doc --workspace --no-deps

# Runs the benchmarks, and writes their results into the documents. RUNS="bench-* storm" names some.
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

# The images `holdfast` and `holdfast-samba`, with Docker or podman.
images:
	cargo build --release --locked -p holdfast -p shim
	packaging/images $${CARGO_TARGET_DIR:-target}/release

# The pictures of the README. Needs root, Samba, chromium and fonts-liberation.
.PHONY: pictures
pictures:
	cargo run --bin demo -- --svg docs/images/demo.svg
	UPDATE=1 HOLDFAST_REQUIRE_SAMBA=1 cargo test --workspace --test acceptance the_page_is_green -- --ignored
