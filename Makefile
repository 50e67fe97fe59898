# What a developer runs. `make check` is the gate and writes nothing outside target/.

.PHONY: check fix test fuzz planted-bugs docs demo deb

check: test
	cargo fmt --all -- --check
	cargo clippy --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

test:
	cargo test --workspace

# How long each fuzz target runs.
FUZZ_SECONDS ?= 60

fuzz:
	tests/fuzz/run $(FUZZ_SECONDS)

# Plants bugs in a copy of the sources, and checks that the tests catch them. BUGS="one another" names some.
planted-bugs:
	tests/planted-bugs/run $(BUGS)

fix:
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty

docs:
	cargo doc --workspace --no-deps --open

demo:
	cargo run --release --bin demo

# The package for Debian, in the directory above. Needs debhelper. Build it on the oldest Debian on which it
# has to run. Rust is not checked for, because it comes from rustup.
deb:
	dpkg-buildpackage --build=binary --no-sign --no-check-builddeps
