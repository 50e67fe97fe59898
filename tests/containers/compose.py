"""The tutorial docs/tutorial.md."""

import os
import re
import signal
from urllib.request import urlopen

from support import LOGS, Clients, assert_shown, daemon, from_guide, load_image, say, sh, until, until_green

GUIDE = "tutorial.md"
SERVERS = ["localhost:4451", "localhost:4452", "localhost:4453"]


class Compose:
    STEPS = ["tutorial", "page", "restart", "control"]

    def __init__(self, engine):
        self.engine = engine
        self.holdfast = f"{engine} compose exec files3 holdfast"

    def command(self, start):
        return from_guide(GUIDE, start).replace("docker", self.engine)

    def query(self, start):
        """Repeats a command of the tutorial until it prints what the tutorial shows."""
        return until(start, lambda: assert_shown(GUIDE, start, sh(self.command(start))))

    def start(self):
        os.environ.update(HOLDFAST_IMAGE="localhost/holdfast-samba", PASSWD="tutorial")
        os.chdir("deploy/containers")
        if self.engine == "docker":
            sh("mkdir -p ~/.docker/cli-plugins; ln -s /cache/conda/bin/docker-compose ~/.docker/cli-plugins")
            daemon("dockerd", "dockerd --default-ulimit nofile=10000:10000")
            until("dockerd", lambda: sh("docker version"))
            load_image("holdfast-samba", "docker", "docker load")
        else:
            sh("mkdir -p /run/podman")
            daemon("podman", "podman system service --time 0")
            until("podman's socket", lambda: sh("podman --remote version"))
        # An earlier run may have been interrupted.
        sh(self.command("docker compose down"))
        sh(f"{self.engine} image prune --force")
        sh(self.command("docker compose up"))
        until_green(self.holdfast)
        say(self.query("docker compose exec files3 holdfast status"))

    def start_client(self, name):
        client = daemon(name, self.command("python3"))
        output = (LOGS / f"{name}.log").read_text
        until("the open", lambda: "opened and locked" in output())
        return client, output

    def tutorial(self):
        client, output = self.start_client("tutorial")
        sh(self.command("docker compose kill"))
        until("the reclaim", lambda: "reclaimed the handle" in output() or client.poll())
        say(self.query("docker compose exec files3 holdfast failovers"))
        sh(self.command("docker compose start"))
        until_green(self.holdfast)
        client.send_signal(signal.SIGINT)
        assert client.wait() == 0 and "reclaims: 1" in output(), output()
        # After each of these commands, the tutorial shows what the client prints.
        for start in ["python3", "docker compose kill", "docker compose start"]:
            assert_shown(GUIDE, start, output())
        say(output())

    def page(self):
        logged = self.query("docker compose logs")
        say(logged)
        key = re.findall(r":8400/(\w+)/", logged)[-1]
        assert b'"files1"' in urlopen(f"http://localhost:8400/{key}/status.json").read()

    def restart(self):
        clients = Clients()
        for first in range(3):
            clients.add(SERVERS[first:] + SERVERS[:first])
        with clients.survive("the restart of all containers", 3):
            sh(f"{self.engine} compose stop; {self.engine} compose start")
            until_green(self.holdfast)
        clients.verify()

    def control(self):
        """The client must notice a lost handle. Its file is changed while it is away."""
        client, output = self.start_client("control")
        client.send_signal(signal.SIGSTOP)
        sh(self.command("docker compose kill"))
        file = re.search(r"holdfast-check-\w+", output())[0]
        sh(f"{self.engine} compose exec files3 rm /srv/projects/{file}")
        client.send_signal(signal.SIGCONT)
        assert client.wait(60) == 1 and "the handle is lost" in output(), output()
        say("the client notices a lost handle")

    def finish(self):
        self.save_logs()
        sh(self.command("docker compose down"))

    def save_logs(self):
        sh(f"{self.engine} compose logs &>{LOGS}/nodes.log", check=False)
