"""What `make release-check` and `make search` run.

The filters are those of cargo-nextest. They select tests by label, and each group of parts ends with the
complement of the others. A new test therefore needs no entry here.
"""

import os
import random
import shlex
from dataclasses import replace
from pathlib import Path

from driver import Command

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
# The programs from the release's tarball.
SHIPPED = TARGET / "release-check/shipped"
# The commit of the last release, from which a rolling upgrade must keep the handles.
LAST_RELEASE = "c17860d5"
SITES = ["pair", "cluster"]
OTHER_SITES = ["separate", "ctdb"]

# The cases that repeat a test with another version of Samba.
OTHER_SAMBA = r"test(/::4\.\d+$/)"
ACCEPTANCE = rf"test(/^\[(ci|long)/) - {OTHER_SAMBA}"
MANUAL = rf"test(/^\[manual/) - {OTHER_SAMBA}"
ALONE = r"test(/, alone\]/)"
MODELS = "package(models)"
LONG_SIMULATIONS = "simulation::long_"
# Not tests, but the child processes of tests.
CHILDREN = "test(/::(one_case$|child_that_)/)"
EVENTS = "test(ordinary_days::no_event_)"
DAMAGES = "test(damages::the_status_predicts_)"
LOAD = "test(all_active::load::)"
EVERY_REQUEST = "test(busy_clients::every_request::)"
# A release runs the pair with the installed Samba, the cluster with the images' 4.22, and both with 4.25.
EVERY_REQUEST_IN_SEARCH = r"::4\.(19|2[0134])$|of_a_pair::4\.22$|of_a_cluster$"

# Divides the acceptance tests by module, so that little is lost by an interruption.
ACCEPTANCE_PARTS = {
    "failover": "failover|data_safety",
    "topologies": "all_active|ctdb|moved_addresses",
}
# With optimised sidecars, a test mostly waits for timeouts.
THREADS = "--test-threads 6"

# The tests marked `Manual` that a release must pass, and its events and damages. The search runs them all.
MANUAL_SAMPLE = [
    "the_fence_alone_stops_a_late_write",
    "a_closed_file_survives_the_fence_of_its_machine",
    "only_the_majority_fences_and_the_node_lifts_its_fence_when_it_is_back",
    "each_alert_fires_for_an_unhealthy_cluster_and_not_for_a_healthy_one_beside_it",
]
# One death on each kind of storage that the pair's guide offers.
STORAGE_SAMPLE = [
    "a_pair_on_drbd_survives_a_pulled_plug",
    "a_pair_on_a_shared_disk_survives_a_pulled_plug",
    "a_pair_on_nfs_keeps_its_handles_and_the_survivor_can_edit_at_once",
]
EVENT_SAMPLE = ["typo-in-path", "many-reloads", "link-flaps", "storage-frozen-everywhere", "smbd-restart"]
DAMAGE_SAMPLE = ["nothing", "read-only-mount", "port-blocked", "valid-users", "smbd-frozen", "other-password"]


def nextest(tests, options="", required=(), ignored="all"):
    # A test that lacks a version of Samba counts as ignored. With `--run-ignored`, it fails instead.
    selection = f"--workspace --ignore-default-filter --run-ignored {ignored} -E '{tests}'"
    line = f"cargo nextest run {selection} {options}"
    return Command(line.strip(), (r"Summary .* [1-9]\d* passed", *required))


def cargo_test(arguments):
    return Command(f"cargo test {arguments}", (r"^test result: ok\. [1-9]",))


def program(name, arguments, result):
    return Command(f"cargo run --bin {name} -- {arguments}", (result,), ("was (skipped|left out)|need root",))


def chaos(site, rounds, seed, options=""):
    load = "--users 2 --opens 20" if "--storage" in options else "--users 4 --opens 120"
    arguments = f"--site {site} --rounds {rounds} --seed {seed} {load} {options}"
    return program("chaos", arguments.strip(), "^Seed.*rounds")


def real_programs(options):
    return program("chaos", f"{options} --programs", "^Reclaims")


def busy_clients(options):
    return program("chaos", f"{options} --busy 200", "^Jobs")


def conformance(options):
    return program("conformance", options, "^held")


def reclaim_tests(options):
    command = conformance(f"--short {options}")
    return replace(command, required=(r"^held.*\(17 of 17 fail", r"^held +kill:.*\(17 of 17 pass"))


def containers(scenario):
    return Command(f"tests/containers/run {scenario}", ("=== .*: passed",))


def with_variables(command, **variables):
    assignments = " ".join(f"{name}={shlex.quote(str(value))}" for name, value in variables.items())
    return replace(command, line=f"{assignments} {command.line}")


def with_binaries(command, directory):
    variable = "HOLDFAST_BUILT" if command.line.startswith("tests/") else "HOLDFAST_TEST_BINARIES"
    return with_variables(command, **{variable: directory})


def sample(tests, variable, names):
    """Runs the named cases of tests that read their cases from a file."""
    results = [rf"\b(held|right) {name}\b" for name in names]
    command = nextest(tests, f"{THREADS} --success-output final", results)
    return with_variables(command, **{variable: " ".join(names)})


def build(packages):
    """Unpacks the programs of the release in the directory `packages`. By default, makes a release first."""
    if packages:
        packages = shlex.quote(packages)
    else:
        packages = shlex.quote(str(TARGET / "release-check/packages"))
        sysroot = "${HOLDFAST_SYSROOT-/var/cache/holdfast/glibc/$(uname -m)-conda-linux-gnu/sysroot}"
        yield f"rm -rf {packages} && HOLDFAST_SYSROOT={sysroot} packaging/release {packages}"
    shipped = shlex.quote(str(SHIPPED))
    files = "--transform 's|.*/||' usr/sbin/holdfast usr/lib/holdfast/libholdfast_tdb.so"
    yield f"mkdir -p {shipped} && tar -xf {packages}/*.tar.gz -C {shipped} {files}"
    yield "cargo test --workspace --no-run"


def release_tests():
    """The commands of a part run at the same time. Most of them spend their time waiting for a failover."""
    yield "short", [Command("make --jobs 2 --output-sync short-tests lint", (r"^test result: ok\. [1-9]",))]
    unit_tests = rf"all() - test(/^\[/) - {MODELS} - {CHILDREN} - test({LONG_SIMULATIONS})"
    yield "privileged-unit-tests", [nextest(unit_tests, ignored="only")]
    together = f"({ACCEPTANCE} - {ALONE})"
    for name, modules in ACCEPTANCE_PARTS.items():
        yield name, [nextest(rf"{together} & test(/\] ({modules})::/)", THREADS)]
    modules = "|".join(ACCEPTANCE_PARTS.values())
    yield "other-acceptance", [nextest(rf"{together} - test(/\] ({modules})::/)", THREADS)]
    yield "alone", [nextest(f"({ACCEPTANCE}) & {ALONE} - {EVERY_REQUEST}")]
    yield "every-request", [nextest(f"{EVERY_REQUEST} - test(/{EVERY_REQUEST_IN_SEARCH}|a_sample/)")]
    yield "smbtorture-pair", [reclaim_tests("--site pair --symbolic --jobs 6")]
    yield "smbtorture-cluster", [reclaim_tests("--site cluster --samba 4.25 --jobs 4")]
    yield "chaos", [chaos("pair", 10, 1), chaos("cluster", 6, 1), chaos("pair", 5, 1, "--upgrade")]
    yield "busy-clients", [busy_clients(f"--site {site} --samba 4.25 --rounds 2") for site in SITES]
    yield "site-faults", [chaos(site, 4, 1, "--only outage,all-in-turn") for site in SITES]
    yield "power-cuts", [chaos(site, 4, 1, "--only site-power-cut --sync-delay 8") for site in SITES]
    yield "gray-faults", [chaos(site, 4, 1, "--gray") for site in SITES]
    yield "real-storage", [chaos("cluster", 3, 1, f"--storage {kind}") for kind in ["cephfs", "glusterfs"]]
    yield "pair-storage", [nextest(f"test(/::({'|'.join(STORAGE_SAMPLE)})$/)", required=STORAGE_SAMPLE)]
    yield "manual-sample", [
        nextest(f"test(/::({'|'.join(MANUAL_SAMPLE)})$/)", "--test-threads 1", MANUAL_SAMPLE),
        sample(f"({EVENTS} & test(a_fence)) - test(ctdb)", "EVENTS", EVENT_SAMPLE),
        sample(f"{DAMAGES} & test(/pair|separate/)", "DAMAGES", DAMAGE_SAMPLE),
    ]
    yield "real-programs", [real_programs("--rounds 3")]
    yield "packages-and-kubernetes", [
        Command("tests/packages/run", ("^packages: ok",)),
        containers("kubernetes-local:death,accounts,domain"),
    ]


def release_parts(packages):
    parts = {"build": [Command(" && ".join(build(packages)))]}
    for name, commands in release_tests():
        parts[name] = [with_binaries(command, SHIPPED) for command in commands]
    return parts


def optimised(command):
    """Gives a step of the search optimised programs. They build faster than those of the packages."""
    command = with_binaries(command, TARGET / "release")
    return replace(command, line=f"cargo build --release -p holdfast -p shim && {command.line}")


def new_seed():
    """Leaves room for a range of seeds below a million. Each million selects other faults in a simulator."""
    return random.randrange(990_000)


def with_new_seeds(command, count, million=0):
    first = million * 1_000_000 + new_seed()
    return with_variables(command, HOLDFAST_SEEDS=f"{first}..{first + count}")


def slices(tests, count):
    return [optimised(nextest(tests, f"--partition count:{index + 1}/{count}")) for index in range(count)]


def search_seeds():
    yield with_new_seeds(cargo_test("-p remediation simulation::seeds"), 300)
    for million in range(2):
        yield with_new_seeds(cargo_test("--release -p smb-service --lib simulation::no"), 200, million)
    for million in range(3):
        yield with_new_seeds(cargo_test("--release -p cluster --lib simulation::no"), 200, million)
    yield cargo_test(f"--release -p cluster --lib {LONG_SIMULATIONS} -- --ignored")
    replay = cargo_test("--release -p statedb --test state replay::")
    yield with_variables(replay, HOLDFAST_PROPTEST_CASES=10_000)
    yield optimised(with_new_seeds(nextest(f"test(no_harm::random_requests::) - {OTHER_SAMBA}"), 10))


def upgrade_from_last_release(site):
    source = shlex.quote(str(TARGET / LAST_RELEASE))
    unpack = f"mkdir -p {source} && git archive {LAST_RELEASE} | tar -x -C {source}"
    build = f"(cd {source} && cargo build --locked --target-dir target -p node -p shim)"
    command = optimised(chaos(site, 8, new_seed(), f"--upgrade-from {source}/target/debug/holdfast"))
    return replace(command, line=f"{unpack} && {build} && {command.line}")


def search_chaos():
    yield from (upgrade_from_last_release(site) for site in SITES)
    for site in SITES + OTHER_SITES:
        yield optimised(chaos(site, 50, new_seed()))
        for option in ["--gray", "--drain", "--upgrade", "--profile fast"]:
            yield optimised(chaos(site, 12, new_seed(), option))
        yield optimised(real_programs(f"--site {site}"))
    yield optimised(real_programs("--site cluster --kernel old"))
    for site in SITES:
        yield optimised(chaos(site, 100, new_seed(), "--only site-power-cut --sync-delay 8"))
    yield optimised(chaos("cluster", 10, new_seed(), "--resize"))
    for storage in ["cephfs", "cephfs-module", "glusterfs", "glusterfs-module"]:
        yield optimised(chaos("cluster", 20, new_seed(), f"--storage {storage}"))


def search_setups():
    yield optimised(nextest(f"{EVERY_REQUEST} & test(/of_a_cluster$/)"))
    yield from slices(f"{MANUAL} - {EVENTS} - {DAMAGES} - {LOAD}", 10)
    for scenario in ["docker", "podman", "kubernetes-local", "kubernetes-ceph", "ceph-smb"]:
        yield optimised(containers(scenario))
    yield Command("tests/sanitizer", (r"Summary .* [1-9]\d* passed",))
    yield from slices(f"({MANUAL}) & {LOAD}", 4)


def search_sambas():
    # Debian has only these two versions. Others are tested if they have been installed by hand.
    roots = Path(os.environ.get("HOLDFAST_SAMBA_ROOTS", "/var/cache/holdfast/samba-roots"))
    for version in sorted({"4.22", "4.25", *(root.name for root in roots.glob("4.*"))}, reverse=True):
        yield from slices(f"test(/::{version}$/) - {LOAD}", 2)
        yield optimised(conformance(f"--samba {version} --symbolic --short"))
        yield from (optimised(conformance(f"--samba {version} --site {site}")) for site in SITES)
        yield optimised(nextest(f"test(/::{version}$/) & {LOAD}"))
    yield from (optimised(conformance(f"--site {site}")) for site in SITES + OTHER_SITES)


def batches(tests, variable, file):
    """Divides the cases in `file` among ten steps."""
    lines = Path("tests/acceptance/tests", file).read_text().splitlines()
    names = [line.split("|")[0].strip() for line in lines if line[:1].isalnum()]
    for first in range(10):
        yield optimised(with_variables(nextest(tests), **{variable: " ".join(names[first::10])}))


def search_models():
    for model in ["raft", "records"]:
        command = cargo_test(f"--release -p models {model}:: -- --include-ignored")
        yield with_variables(command, HOLDFAST_SEED=new_seed())


def search_mutants():
    output = shlex.quote(str(TARGET / "search"))
    crates = "-p statedb -p remediation -p health -p shim-core"
    files = "-e 'statedb/src/store*' -e 'statedb/src/store/**' -e invariants.rs -e fixtures.rs"
    # The exit code 3 says that a mutant has made a test hang. Such a mutant is caught.
    only_hung = f"{{ test $? = 3 && test ! -s {output}/mutants.out/missed.txt; }}"
    for shard in range(100):
        options = f"--gitignore true --sharding round-robin --shard {shard}/100 --output {output}"
        line = f"env -u CARGO_TARGET_DIR cargo mutants {crates} {files} {options} || {only_hung}"
        yield Command(line, (r"[1-9]\d* mutants? tested",))


SEARCH_PARTS = {
    "seeds": search_seeds,
    "models": search_models,
    "chaos": search_chaos,
    "setups": search_setups,
    "sambas": search_sambas,
    "ordinary-days": lambda: batches(EVENTS, "EVENTS", "ordinary_days/events.txt"),
    "damages": lambda: batches(DAMAGES, "DAMAGES", "false_greens/damages.txt"),
    "fuzz": lambda: [Command("tests/fuzz/run 60", (r": Done [1-9]",))],
    "planted-bugs": lambda: [Command("tests/planted-bugs/run", ("^caught",))],
    "mutants": search_mutants,
}
