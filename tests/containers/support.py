"""What all scenarios share: commands, waits, clients, faults and Ceph."""

import contextlib
import json
import logging
import os
import re
import runpy
import subprocess
import sys
import threading
import time
from pathlib import Path

# The private machine's own address.
HOST = "10.55.0.1"
LOGS = Path("/cache/logs") / sys.argv[1].partition(":")[0]
CLIENT = "/sources/deploy/clients/check-failover.py"
STARTED = time.monotonic()

Writer = runpy.run_path(CLIENT)["Writer"]
logging.disable()


def say(text):
    print(f"{time.strftime('%T')} {time.monotonic() - STARTED:4.0f} s  {text}")


def sh(script, check=True, stdin=""):
    """Runs a shell script, and returns its output."""
    command = ["bash", "-ec", script]
    result = subprocess.run(
        command, input=stdin, text=True, errors="replace", capture_output=True, timeout=180
    )
    assert result.returncode == 0 or not check, f"{script}\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


def daemon(name, command):
    """Starts a program that ends with the machine."""
    with open(LOGS / f"{name}.log", "a") as log:
        return subprocess.Popen(
            ["bash", "-c", f"exec {command}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )


def until(what, condition, seconds=90):
    """Waits until the condition fails no assertion and returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := condition():
                return last
        except AssertionError as error:
            last = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {what}: {last}")
        time.sleep(0.5)


def read_guide(page):
    return Path("/sources/docs", page).read_text(encoding="utf-8").replace("\\\n", " ")


def from_guide(page, start):
    """The first command of a guide that begins with `start`."""
    lines = read_guide(page).splitlines()
    return next(line.strip() for line in lines if line.startswith("    ") and line.strip().startswith(start))


def assert_shown(page, start, printed):
    """Compares real output with the first `text` block after a command of a guide, and returns the output.

    The rule for variable parts is that of `shows` in tests/acceptance/tests/guide.rs.
    """

    def normalise(line):
        return re.sub(r"\d+", "0", " ".join(line.split())).replace("...", "…").replace("follower", "leader")

    shown = re.search(f"    {re.escape(start)}.*?```text\n(.*?)```", read_guide(page), re.DOTALL)[1]
    lines = map(normalise, printed.splitlines())
    for wanted in map(normalise, shown.splitlines()):
        pattern = ".*".join(map(re.escape, wanted.split("…")))
        is_found = wanted in ["", "…"] or any(re.fullmatch(pattern, line) for line in lines)
        assert is_found, f"`{start}` prints\n{printed}\nbut {page} shows\n{shown}"
    return printed


def until_green(holdfast, count=3):
    """Waits for a status without warnings, in which all nodes admit clients. Returns the nodes."""

    def green_nodes():
        output = sh(f"{holdfast} status --output json 2>&1", check=False).partition("\n")[0]
        assert output.startswith("{"), output
        status = json.loads(output)
        assert status["protected"] and status["severity"] == 0, (status["summary"], status["warnings"])
        assert [node["admits_clients"] for node in status["nodes"]] == [True] * count, status["nodes"]
        return status["nodes"]

    return until("a green status", green_nodes)


def busiest(nodes):
    return max(nodes, key=lambda node: node["opens"])


class Clients:
    """Clients that each write through one durable handle, for as long as a scenario lasts."""

    def __init__(self):
        self.writers = []
        self.threads = []
        self.failures = []
        self.stop = threading.Event()
        self.log = open(LOGS / "clients.log", "w", buffering=1)

    def add(self, servers):
        def report(text):
            self.log.write(f"{time.strftime('%T')} {writer.path}: {text}\n")

        def run():
            try:
                writer.run(self.stop)
            except Exception as error:
                report(repr(error))
                self.failures.append(f"{writer.path}: {error!r}")

        writer = Writer(servers, "projects", "alice", "tutorial", report)
        self.writers.append(writer)
        self.threads.append(threading.Thread(target=run, daemon=True))
        self.threads[-1].start()
        self.until_all_write()

    def until_all_write(self):
        before = {writer: writer.acknowledged for writer in self.writers}

        def have_written():
            return all(writer.acknowledged > count + 1 for writer, count in before.items())

        until("writes of all clients", lambda: self.failures or have_written(), 150)
        assert not self.failures, self.failures

    @contextlib.contextmanager
    def survive(self, what, moved):
        """All handles must survive the body, and at least `moved` of them by a reclaim."""
        assert moved > 0, f"{what} would hit no client"
        say(f"{what} ...")
        before = {writer: writer.reclaims for writer in self.writers}
        yield
        self.until_all_write()
        reclaimed = sum(writer.reclaims > before.get(writer, 0) for writer in self.writers)
        assert reclaimed >= moved, f"only {reclaimed} of {moved} clients have noticed {what}"
        say(f"{what}: all {len(self.writers)} handles kept, {reclaimed} of them reclaimed")

    def verify(self):
        self.until_all_write()
        self.stop.set()
        for thread in self.threads:
            thread.join()
        assert not self.failures, self.failures
        say(f"all locks and {sum(writer.acknowledged for writer in self.writers)} records are intact")


def entry_point(host):
    """The process of `holdfast container` with this host name."""
    pids = sh("pgrep --full '^[^ ]*holdfast container$'").split()
    return next(pid for pid in pids if sh(f"nsenter --target {pid} --uts hostname") == host)


def partition(host, seconds=12):
    """Drops all packets of a container for a while. The container has to outlive its fence."""
    pid = entry_point(host)
    iptables = f"nsenter --target {pid} --net iptables"
    sh(f"{iptables} -A INPUT ! -i lo -j DROP; {iptables} -A OUTPUT ! -o lo -j DROP")
    time.sleep(seconds)
    sh(f"{iptables} --flush")
    assert entry_point(host) == pid


def load_image(name, engine, load):
    """Copies an image from podman to another engine, unless it is there from an earlier run."""
    loaded = Path("/var/lib", engine, f"loaded-{name}")
    image = sh(f"podman image inspect --format '{{{{.Id}}}}' {name}")
    if not loaded.exists() or loaded.read_text() != image:
        sh(f"podman save {name} | {load}")
        loaded.write_text(image)


def start_ceph():
    """Starts a CephFS with /projects. /srv/ceph gets the files that a node needs in /etc/ceph."""
    os.makedirs("/run/ceph")
    assert daemon("ceph", f"timeout 120 sh -e /sources/tests/harness/src/cluster_fs/ceph.sh {HOST}").wait() == 0
    sh(from_guide("operating/cephfs.md", "ceph auth"))
    sh("""mkdir /srv/ceph
          cp /etc/ceph/{ceph.conf,ceph.client.holdfast.keyring} /srv/ceph
          ceph auth get client.samba -o /srv/ceph/ceph.client.samba.keyring""")
    import cephfs

    with cephfs.LibCephFS(conffile="/etc/ceph/ceph.conf") as files:
        files.mkdir("/projects", 0o755)
        files.chown("/projects", 1000, 100)
    say("Ceph is up")


def blocklist():
    return {line.split()[0] for line in sh("ceph osd blocklist ls").splitlines()}
