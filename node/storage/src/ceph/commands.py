"""Passes commands to Ceph over one connection, with the libraries of the program `ceph`.

Each line of input is a JSON list of commands, which run concurrently. One with "mds" goes to that daemon, and
any other to the monitors. Each line of output has [code, output, message] for each of them, or is a string
with an error.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

try:
    import rados
    from ceph_argparse import json_command

    cluster = rados.Rados(name="client.holdfast", conffile="")
    cluster.conf_parse_env()
    cluster.connect()

    def run(command):
        target = ("mds", command.pop("mds")) if "mds" in command else ("mon", "")
        code, output, message = json_command(cluster, target=target, argdict=dict(command, format="json"))
        return code, output.decode(errors="replace"), message or ""

    for line in sys.stdin:
        with ThreadPoolExecutor(512) as threads:
            print(json.dumps(list(threads.map(run, json.loads(line)))), flush=True)
except Exception as error:
    print(json.dumps(str(error)), flush=True)
