"""A Redfish controller, a Proxmox host and a vCenter, whose one machine is the file `a` in a directory.

It prints its port, and appends each change of the power to the file `log`.
"""

import json
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

DIRECTORY = Path(sys.argv[1])
POWER = DIRECTORY / "a"


def switch(state: str) -> None:
    POWER.write_text(state)
    with (DIRECTORY / "log").open("a") as log:
        log.write(f"{state} on\n")


def answer(path: str, body: str) -> object:
    if path.endswith("/stop") or "ForceOff" in body:
        switch("off")
    elif path.endswith("/start") or '"On"' in body:
        switch("on")
    is_on = POWER.read_text() == "on"
    if path.startswith("/system"):
        reset = {"#ComputerSystem.Reset": {"target": "/reset"}}
        return {"PowerState": "On" if is_on else "Off", "Actions": reset}
    if path.startswith("/api2/"):
        status = "running" if is_on else "stopped"
        return {"data": {"ticket": "t", "CSRFPreventionToken": "c", "status": status}}
    if "filter.names" in path:
        return {"value": [{"vm": "vm-1", "power_state": "POWERED_ON" if is_on else "POWERED_OFF"}]}
    return {"value": "session"}


class Handler(BaseHTTPRequestHandler):
    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", "0"))).decode()
        text = json.dumps(answer(self.path, body)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def do_GET(self) -> None:
        self.respond()

    def do_POST(self) -> None:
        self.respond()

    def do_DELETE(self) -> None:
        self.respond()


def main() -> None:
    key, certificate = DIRECTORY / "key", DIRECTORY / "certificate"
    options = ["-x509", "-newkey", "rsa:2048", "-noenc", "-subj", "/CN=mock"]
    command = ["openssl", "req", *options, "-keyout", str(key), "-out", str(certificate)]
    subprocess.run(command, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    server = HTTPServer(("127.0.0.1", 0), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    print(server.server_port, flush=True)
    server.serve_forever()


main()
