"""The guide docs/operating/kubernetes.md."""

import json
import os
import re
import signal
import ssl
import threading
import tomllib
from pathlib import Path
from urllib.request import Request, urlopen

from support import HOST, LOGS, Clients, blocklist, busiest, daemon, entry_point, from_guide, load_image
from support import assert_shown, partition, say, sh, start_ceph, until, until_green

GUIDE = "operating/kubernetes.md"
HOLDFAST = "kubectl exec files-0 -- holdfast"
VERSION = tomllib.loads(Path("/sources/Cargo.toml").read_text())["workspace"]["package"]["version"]


def command(start):
    return from_guide(GUIDE, start).replace("REGISTRY/OWNER", "localhost")


def get(what, path):
    return sh(f"kubectl get {what} --output 'jsonpath={{{path}}}'")


def create(kind, name, **spec):
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    sh("kubectl create --filename -", stdin=json.dumps(manifest))


def create_volume(name, mode):
    os.mkdir(f"/srv/{name}")
    create(
        "PersistentVolume",
        name,
        capacity={"storage": "4Gi"},
        accessModes=[mode],
        hostPath={"path": f"/srv/{name}"},
    )


def replace_pods(*names):
    """Deletes pods. kubectl's own wait can hang when a new pod has the same name."""
    before = {name: get(f"pod {name}", ".metadata.uid") for name in names}
    sh(f"kubectl delete --wait=false pod {' '.join(names)}")
    for name, uid in before.items():
        until(f"a new pod {name}", lambda: get(f"pod {name}", ".metadata.uid") != uid)


def watch(resource):
    """Yields each object whenever it changes."""
    url = f"https://{HOST}:6443/api/v1/namespaces/default/{resource}?watch=1&resourceVersion=0"
    request = Request(url, headers={"Authorization": "Bearer test"})
    for line in urlopen(request, context=ssl._create_unverified_context()):
        yield json.loads(line)["object"]


def serve_names():
    """Takes the place of CoreDNS, which Debian and conda-forge lack."""
    hosts = Path("/run/pod-names")
    hosts.touch()
    dnsmasq = daemon("dns", f"dnsmasq --keep-in-foreground --no-resolv --local=/#/ --addn-hosts={hosts}")
    for endpoints in watch("endpoints"):
        if endpoints["metadata"]["name"] == "files-peers":
            pods = [pod for subset in endpoints.get("subsets", []) for pod in subset.get("addresses", [])]
            domain = "files-peers.default.svc.cluster.local"
            hosts.write_text("".join(f"{pod['ip']} {pod['hostname']}.{domain}\n" for pod in pods))
            dnsmasq.send_signal(signal.SIGHUP)


class Kubernetes:
    STEPS = ["death", "crash", "rollout", "scale", "partition", "deletion", "own_image"]

    def __init__(self, storage):
        self.storage = storage
        self.clients = Clients()
        self.restarted = set()

    def watch_pods(self):
        """Keeps the logs, which end with their pods, and notes which containers the kubelet restarts."""
        followed = set()
        for pod in watch("pods"):
            name = pod["metadata"]["name"]
            for container in pod["status"].get("containerStatuses", []):
                if "running" in container["state"] and container["containerID"] not in followed:
                    followed.add(container["containerID"])
                    daemon(name, f"kubectl logs --follow {name}")
                    if container["restartCount"] and name.startswith("files-"):
                        self.restarted.add(name)

    def start(self):
        sh(f"tests/containers/kubernetes-up {HOST} {LOGS}")
        for image in [f"holdfast:{VERSION}", f"holdfast-samba:{VERSION}", "samba", "static"]:
            load_image(image, "containerd", "ctr --namespace k8s.io images import -")
        for task in [serve_names, self.watch_pods]:
            threading.Thread(target=task, daemon=True).start()
        say("Kubernetes is up")
        for number in range(10):
            create_volume(f"state-{number}", "ReadWriteOnce")
        if self.storage == "local":
            create_volume("data", "ReadWriteMany")
            size = {"requests": {"storage": "1Gi"}}
            create("PersistentVolumeClaim", "data", accessModes=["ReadWriteMany"], resources=size)
        else:
            start_ceph()
            sh("cd /srv/ceph; " + command("kubectl create secret generic ceph"))
        sh(command("kubectl create secret generic passwords"))
        self.install = command("helm install").replace("cephfs.yaml", f"{self.storage}.yaml")
        self.install += " --set antiAffinity=preferred"
        sh(self.install)
        until_green(HOLDFAST)
        sh(command("kubectl rollout status"))
        status = command("kubectl exec files-0 -- holdfast status")
        say(assert_shown(GUIDE, status, sh(status)))
        metrics = urlopen(f"http://{get('pod files-0', '.status.podIP')}:7480/metrics").read().decode()
        assert re.search(r"^holdfast_has_quorum\S* 1", metrics, re.MULTILINE), metrics[:1000]
        until("the disruption budget", lambda: get("pdb files", ".status.disruptionsAllowed") == "1")
        self.service = get("service files", ".spec.clusterIP")
        for _ in range(6):
            self.clients.add([self.service])

    def settle(self, count=3):
        sh(command("kubectl rollout status"))
        until_green(HOLDFAST, count)

    def death(self):
        """The pod comes back with another address."""
        node = busiest(until_green(HOLDFAST))
        pod = f"pod {node['name']}"
        address = get(pod, ".status.podIP")
        with self.clients.survive("the death of a pod", node["opens"]):
            sh(f"kill -KILL {entry_point(node['name'])}")
            replace_pods(node["name"])
            self.settle()
        self.restarted.discard(node["name"])
        assert get(pod, ".status.podIP") != address
        if self.storage == "cephfs":
            assert any(entry.startswith(f"{address}:") for entry in blocklist()), "the pod was not fenced"

    def crash(self):
        """The container comes back in the same pod, with its old /run."""
        node = busiest(until_green(HOLDFAST))
        with self.clients.survive("the death of a container", node["opens"]):
            sh(f"kill -KILL {entry_point(node['name'])}")
            until("the restart", lambda: node["name"] in self.restarted)
            self.settle()
        self.restarted.remove(node["name"])

    def rollout(self):
        with self.clients.survive("a rolling restart", len(self.clients.writers)):
            sh(command("kubectl rollout restart"))
            self.settle()

    def scale(self):
        with self.clients.survive("scaling to five and back", 2):
            sh(command("helm upgrade files deploy/kubernetes --reuse-values --set replicas=5"))
            self.settle(5)
            for pod in ["files-3", "files-4"]:
                self.clients.add([get(f"pod {pod}", ".status.podIP")] + [self.service] * 10000)
            for count in [4, 3]:
                for start in [
                    "helm upgrade files deploy/kubernetes --reuse-values --set replicas=4",
                    "kubectl wait",
                    "kubectl exec files-0 -- holdfast nodes remove",
                    "kubectl delete pvc",
                ]:
                    sh(command(start).replace("4", str(count)))
                self.settle(count)

    def partition(self):
        node = busiest(until_green(HOLDFAST))
        with self.clients.survive("a partition", node["opens"]):
            partition(node["name"])
            self.settle()

    def deletion(self):
        with self.clients.survive("the deletion of all pods", len(self.clients.writers)):
            replace_pods("files-0", "files-1", "files-2")
            self.settle()

    def own_image(self):
        with self.clients.survive("the change to an image without Holdfast", len(self.clients.writers)):
            sh("helm upgrade files deploy/kubernetes --reuse-values --set image.samba=localhost/samba")
            self.settle()
        sh(self.install.replace("files", "wrong") + ",image.samba=localhost/static")
        until("the error", lambda: "with glibc" in get("pod wrong-0", ".status.containerStatuses"))
        sh("helm uninstall wrong")
        say("an image without glibc gets a clear error")

    def finish(self):
        self.clients.verify()
        assert not self.restarted, f"containers have ended by themselves: {self.restarted}"

    def save_logs(self):
        sh(
            f"(kubectl describe pods; {HOLDFAST} status; {HOLDFAST} events) &>{LOGS}/state.log || true",
            check=False,
        )
