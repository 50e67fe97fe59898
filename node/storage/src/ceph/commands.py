"""Sends commands to Ceph over a single connection, using the same libraries as the `ceph` program.

Each input line is a JSON list of commands, which run concurrently. A command with an "mds" key is sent to the
metadata server that the key names. All other commands are sent to the monitors.

Each output line is a JSON list with one [code, output, message] entry per command. If an exception occurs,
the script prints the error as a JSON string instead, and exits.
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
