"""The layout of Ceph's SMB service, as in docs/operating/ceph-smb.md."""

import json
import os
from pathlib import Path

from support import LOGS, Clients, blocklist, busiest, daemon, entry_point, partition, say, sh, start_ceph
from support import until, until_green

HOSTS = {"host1": "10.55.0.11", "host2": "10.55.0.12", "host3": "10.55.0.13"}
HOLDFAST = "podman exec host1 /opt/holdfast/holdfast"


def start_node(host):
    sh(f"podman rm --force --depend --time 0 {host}; tests/containers/ceph-smb/node {host}")
    for container in [host, f"{host}-proxy", f"{host}-configwatch"]:
        daemon(container, f"podman logs --follow {container}")


class CephSmb:
    STEPS = ["new_share", "death", "crash", "partition", "long_partition", "restart"]

    def start(self):
        start_ceph()
        # As cephadm names it. The proxy does not find the other name.
        sh("mv /srv/ceph/ceph.client.samba.keyring /srv/ceph/keyring")
        sh("cp -r tests/containers/ceph-smb /srv/config")
        os.environ["HOLDFAST_SECRET"] = os.urandom(24).hex()
        os.environ["HOLDFAST_PEERS"] = ",".join(f"{host}={address}" for host, address in HOSTS.items())
        for host, address in HOSTS.items():
            sh(f"""ip netns add {host}
                   ip link add {host} up master lan type veth peer eth0 netns {host}
                   ip -n {host} address add {address}/24 dev eth0
                   ip -n {host} link set eth0 up
                   ip -n {host} link set lo up
                   echo {address} {host} >>/etc/hosts""")
            start_node(host)
        until_green(HOLDFAST)
        say(sh(f"{HOLDFAST} status"))
        self.clients = Clients()
        servers = list(HOSTS.values())
        for first in [0, 1, 2] * 2:
            self.clients.add(servers[first:] + servers[:first])

    def new_share(self):
        """sambacc finds the leader with `ctdb`, and writes the registry there."""
        file = Path("/srv/config/config.json")
        config = json.loads(file.read_text())
        config["shares"]["more"] = config["shares"]["projects"]
        config["configs"]["files"]["shares"].append("more")
        file.write_text(json.dumps(config))
        for address in HOSTS.values():
            until("the new share", lambda: sh(f"smbclient //{address}/more -U alice%tutorial -c pwd"))
        say("a new share has reached all nodes")

    def death(self):
        node = busiest(until_green(HOLDFAST))
        with self.clients.survive("the death of a node", node["opens"]):
            sh(f"kill -KILL {entry_point(node['name'])}")
            self.clients.until_all_write()
            assert any(entry.startswith(HOSTS[node["name"]]) for entry in blocklist()), "it was not fenced"
            start_node(node["name"])
            until_green(HOLDFAST)

    def crash(self):
        """The node is back before its fence, so it has to evict the session of its former proxy itself."""
        node = busiest(until_green(HOLDFAST))
        before = blocklist()
        with self.clients.survive("the death of a node that returns at once", node["opens"]):
            sh(f"kill -KILL {entry_point(node['name'])}")
            start_node(node["name"])
            until("the eviction", lambda: blocklist() - before, 30)
            until_green(HOLDFAST)

    def partition(self, seconds=12):
        node = busiest(until_green(HOLDFAST))
        with self.clients.survive(f"a partition of {seconds} s", node["opens"]):
            partition(node["name"], seconds)
            until_green(HOLDFAST)

    def long_partition(self):
        """The proxy's session is fenced, so the node needs a new proxy."""
        before = sh("pgrep --exact libcephfsd")
        self.partition(seconds=25)
        assert sh("pgrep --exact libcephfsd") != before

    def restart(self):
        with self.clients.survive("a rolling restart", len(self.clients.writers)):
            for host in HOSTS:
                sh(f"podman stop {host}")
                start_node(host)
                until_green(HOLDFAST)

    def finish(self):
        self.clients.verify()
        sh("podman rm --force --depend --time 0 " + " ".join(HOSTS))

    def save_logs(self):
        sh(f"(podman ps --all; {HOLDFAST} status; {HOLDFAST} events) &>{LOGS}/state.log || true", check=False)
