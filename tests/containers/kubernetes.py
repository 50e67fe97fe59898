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
from support import assert_shown, partition, read_guide, say, sh, start_ceph, until, until_green

GUIDE = "operating/kubernetes.md"
HOLDFAST = "kubectl exec files-0 -- holdfast"
CONTROLLER = "10.55.0.253"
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
    options = f"--addn-hosts={hosts} --server=/example.test/{CONTROLLER}"
    names = {}
    dnsmasq = daemon("dns", f"dnsmasq --keep-in-foreground --no-resolv --local=/#/ {options}")
    for endpoints in watch("endpoints"):
        if (name := endpoints["metadata"]["name"]).endswith("-peers"):
            pods = [pod for subset in endpoints.get("subsets", []) for pod in subset.get("addresses", [])]
            domain = f"{name}.default.svc.cluster.local"
            names[name] = "".join(f"{pod['ip']} {pod['hostname']}.{domain}\n" for pod in pods)
            hosts.write_text("".join(names.values()))
            dnsmasq.send_signal(signal.SIGHUP)


class Kubernetes:
    STEPS = ["death", "accounts", "crash", "rollout", "scale", "partition", "deletion", "own_image", "domain"]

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
        for number in range(14):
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

    def accounts(self):
        """A password is applied when its Secret changes, and at no other time."""

        def logs_on(credentials):
            try:
                return bool(sh(f"smbclient //{self.service}/projects --user {credentials} --command ls"))
            except AssertionError as error:
                assert re.search("LOGON_FAILURE|ACCOUNT_DISABLED", str(error)), error
                return False

        def set_secret(**passwords):
            sh(f"kubectl patch secret passwords --patch '{json.dumps({'stringData': passwords})}'")
            # The kubelet updates the files at once if a pod changes.
            sh(f"kubectl annotate pods --all --overwrite changed={os.urandom(4).hex()}")

        set_secret(bob="first", carol="first")
        sh("helm upgrade files deploy/kubernetes --reuse-values --set users.bob=1001,users.carol=1002")
        self.settle()
        assert logs_on("bob%first") and logs_on("carol%first")
        sh("kubectl exec --stdin files-0 -- smbpasswd -s bob", stdin="own\nown\n")
        sh("kubectl exec files-0 -- smbpasswd -d carol")
        replace_pods("files-1")
        self.settle()
        assert logs_on("bob%own") and not logs_on("bob%first") and not logs_on("carol%first")
        set_secret(bob="second", carol="second")
        until("the new password", lambda: logs_on("bob%second"))
        assert not logs_on("carol%second")
        sh("kubectl exec files-0 -- smbpasswd -e carol")
        until("the password of the enabled account", lambda: logs_on("carol%second"))
        say("accounts are kept, and follow their Secret")

    def domain(self):
        """A second release joins a domain, whose user sets a Windows ACL."""
        controller, password = CONTROLLER, "Passw0rd-of-the-test"
        sh(f"""ip netns add dc
               ip link add dc master lan up type veth peer name eth0 netns dc
               ip -n dc link set lo up; ip -n dc link set eth0 up
               ip -n dc address add {controller}/24 dev eth0
               ip netns exec dc samba-tool domain provision --targetdir /run/dc --realm EXAMPLE.TEST \\
                   --domain EXAMPLE --host-name dc --host-ip {controller} --adminpass {password} \\
                   --configfile /dev/null --option 'vfs objects = dfs_samba4 acl_xattr xattr_tdb'
               samba-tool user create dora {password} --configfile /run/dc/etc/smb.conf""")
        daemon("dc", "ip netns exec dc samba --foreground --debug-stdout --configfile /run/dc/etc/smb.conf")
        sh(command("kubectl create secret generic join").replace("PASSWORD", password))
        values = "domain.realm=example.test,domain.workgroup=EXAMPLE,domain.joinSecret=join"
        assert values in read_guide(GUIDE)
        sh("mkdir -m 777 /srv/data/members")
        share = "shares.projects.path=/srv/data/members,'shares.projects.vfs objects=acl_xattr'"
        sh(f"{self.install.replace('files', 'member', 1)},{values},{share}")
        holdfast = "kubectl exec member-0 -- holdfast"
        sh("kubectl rollout status statefulset member")
        until_green(holdfast)
        sh("kubectl delete secret join")
        replace_pods("member-0")
        until_green(holdfast)
        dora = f"--user 'EXAMPLE/dora%{password}'"
        shares = [f"//{get(f'pod member-{number}', '.status.podIP')}/projects" for number in range(3)]
        sh(f"smbclient {shares[0]} {dora} --command 'put /etc/hostname plan'")
        sh(f"smbcacls {shares[1]} plan {dora} --add ACL:S-1-5-32-546:DENIED/0x0/0x40000")
        acl = sh(f"smbcacls {shares[2]} plan {dora} --numeric")
        assert "ACL:S-1-5-32-546:1/0x0/0x00040000" in acl, acl
        sh("helm uninstall member")
        say("all pods are members of the domain, and keep Windows ACLs")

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
