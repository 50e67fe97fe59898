"""Runs one scenario inside `machine`: scenarios.py NAME[:STEP,...]"""

import shutil
import sys

from ceph_smb import CephSmb
from compose import Compose
from kubernetes import Kubernetes
from support import HOST, LOGS, say, sh

SCENARIOS = {
    "docker": lambda: Compose("docker"),
    "podman": lambda: Compose("podman"),
    "kubernetes-local": lambda: Kubernetes("local"),
    "kubernetes-ceph": lambda: Kubernetes("cephfs"),
    "ceph-smb": CephSmb,
}

name, _, chosen = sys.argv[1].partition(":")
if name not in SCENARIOS:
    sys.exit(f"there is no scenario {name}, only {', '.join(SCENARIOS)}")
shutil.rmtree(LOGS, ignore_errors=True)
LOGS.mkdir()
scenario = SCENARIOS[name]()
steps = chosen.split(",") if chosen else scenario.STEPS
if not set(steps) <= set(scenario.STEPS):
    sys.exit(f"{name} has only the steps {', '.join(scenario.STEPS)}")

say(f"=== {name}")
# Without an address of its own, the bridge would change it whenever a port goes.
sh(f"""ip link set lo up
       ip link add lan up address 02:00:00:00:55:01 type bridge
       ip address add {HOST}/24 dev lan""")
try:
    scenario.start()
    for step in steps:
        getattr(scenario, step)()
    scenario.finish()
except Exception:
    scenario.save_logs()
    raise
say(f"=== {name}: passed")
