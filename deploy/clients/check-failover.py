"""Checks whether an open file survives a failover, without a mount. Needs `pip install smbprotocol`.

It opens and locks a new file with a durable handle, and writes until Ctrl-C. After a lost connection it tries
the servers in turn, and reclaims the handle. It never reopens the file, which would hide a lost handle.
The script asks for the password unless the environment variable PASSWD is set.
"""

import argparse
import contextlib
import getpass
import hashlib
import itertools
import logging
import os
import signal
import sys
import threading
import time
import urllib.parse
import uuid

from smbprotocol import create_contexts as contexts
from smbprotocol import open as smb
from smbprotocol.connection import Connection
from smbprotocol.exceptions import SMBException, SMBResponseException
from smbprotocol.session import Session, SMB2SessionSetupRequest
from smbprotocol.tree import TreeConnect

RECORD_BYTES = 512
READ_WRITE_HANDLE = 7
# STATUS_SERVER_UNAVAILABLE and STATUS_FILE_NOT_AVAILABLE ask a client to try again.
RETRYABLE = (0xC0000466, 0xC0000467)

# These durations are in seconds.
WRITE_INTERVAL = 0.2
CONNECT_TIMEOUT = 3
RESPONSE_TIMEOUT = 20
RECONNECT_TIMEOUT = 120


class Failure(Exception):
    """The handle, its lease or its data were not kept."""


class BoundedConnection(Connection):
    """Adds what smbprotocol lacks: a timeout for each response, and PreviousSessionId (MS-SMB2 2.2.5)."""

    previous_session_id = 0

    def send(self, message, *arguments, **options):
        if isinstance(message, SMB2SessionSetupRequest):
            message["previous_session_id"] = self.previous_session_id
        return super().send(message, *arguments, **options)

    def receive(self, request, wait=True, timeout=None, **options):
        return super().receive(request, wait, timeout or RESPONSE_TIMEOUT, **options)


def record(number):
    return hashlib.shake_128(str(number).encode()).digest(RECORD_BYTES)


def structure(kind, **fields):
    made = kind()
    for name, value in fields.items():
        made[name] = value
    return made


def is_final(error):
    return isinstance(error, SMBResponseException) and error.status not in RETRYABLE


class Writer:
    """One client with one open file."""

    def __init__(self, servers, share, user, password, report):
        self.servers = itertools.cycle(servers)
        self.share = share
        self.credentials = (user, password)
        self.report = report
        self.path = f"holdfast-check-{os.urandom(4).hex()}"
        self.client_guid = uuid.uuid4()
        self.create_guid = uuid.uuid4()
        self.lease_key = os.urandom(16)
        self.session_id = 0
        self.acknowledged = 0
        self.reclaims = 0

    def connect(self):
        self.server = next(self.servers)
        address = urllib.parse.urlsplit(f"//{self.server}")
        self.connection = BoundedConnection(self.client_guid, address.hostname, address.port or 445)
        self.connection.previous_session_id = self.session_id
        self.connection.connect(timeout=CONNECT_TIMEOUT)
        session = Session(self.connection, *self.credentials, require_encryption=False, auth_protocol="ntlm")
        session.connect()
        self.session_id = session.session_id
        self.tree = TreeConnect(session, rf"\\{address.hostname}\{self.share}")
        self.tree.connect()

    def disconnect(self):
        with contextlib.suppress(OSError):
            self.connection.transport.close()

    def create(self, durable):
        """Sends a CREATE with this context. Returns the contexts of the response, by their types."""
        lease = structure(
            contexts.SMB2CreateRequestLeaseV2,
            lease_key=self.lease_key,
            lease_state=READ_WRITE_HANDLE,
            parent_lease_key=bytes(16),
            epoch=bytes(2),
        )
        file = smb.Open(self.tree, self.path)
        response = file.create(
            smb.ImpersonationLevel.Impersonation,
            smb.FilePipePrinterAccessMask.GENERIC_READ | smb.FilePipePrinterAccessMask.GENERIC_WRITE,
            smb.FileAttributes.FILE_ATTRIBUTE_NORMAL,
            smb.ShareAccess.FILE_SHARE_READ,
            smb.CreateDisposition.FILE_CREATE,
            smb.CreateOptions.FILE_NON_DIRECTORY_FILE,
            [durable, lease],
            smb.RequestedOplockLevel.SMB2_OPLOCK_LEVEL_LEASE,
        )
        self.file = file
        granted = {type(context): context for context in response or []}
        lease = granted.get(contexts.SMB2CreateResponseLeaseV2)
        if lease is None or lease["lease_state"].get_value() != READ_WRITE_HANDLE:
            raise Failure("the server has not granted the whole lease")
        return granted

    def lock(self, flags):
        self.file.lock([structure(smb.SMB2LockElement, offset=1 << 40, length=1, flags=flags)])

    def open(self):
        self.connect()
        granted = self.create(
            structure(contexts.SMB2CreateDurableHandleRequestV2, create_guid=self.create_guid)
        )
        if contexts.SMB2CreateDurableHandleResponseV2 not in granted:
            raise Failure("the server has not granted a durable handle")
        self.lock(smb.LockFlags.SMB2_LOCKFLAG_EXCLUSIVE_LOCK)
        self.report(f"opened and locked {self.path} on {self.server}")

    def reclaim(self):
        self.report(f"lost the connection to {self.server}")
        started = time.monotonic()
        ids = {"file_id": self.file.file_id, "create_guid": self.create_guid}
        while True:
            self.disconnect()
            try:
                self.connect()
                self.create(structure(contexts.SMB2CreateDurableHandleReconnectV2, **ids))
                break
            # smbprotocol reports a refused connection as a ValueError.
            except (SMBException, OSError, ValueError) as error:
                if is_final(error) or time.monotonic() - started > RECONNECT_TIMEOUT:
                    raise Failure(f"the handle is lost: {self.server}: {error}") from error
                time.sleep(WRITE_INTERVAL)
        self.reclaims += 1
        self.report(f"reclaimed the handle on {self.server} after {time.monotonic() - started:.1f} s")

    def run(self, stop):
        """Writes until the event `stop` is set, and then checks the lock and all data."""
        self.open()
        while not stop.wait(WRITE_INTERVAL):
            try:
                self.file.write(record(self.acknowledged), self.acknowledged * RECORD_BYTES)
                self.acknowledged += 1
            except (SMBException, OSError) as error:
                if is_final(error):
                    raise
                self.reclaim()
        # Unlocking fails if the lock was lost in a failover.
        self.lock(smb.LockFlags.SMB2_LOCKFLAG_UNLOCK)
        for number in range(self.acknowledged):
            if self.file.read(number * RECORD_BYTES, RECORD_BYTES) != record(number):
                raise Failure(f"record {number} differs")
        self.file.close()
        self.disconnect()
        self.report(
            f"kept the handle, its lock and all {self.acknowledged} records; reclaims: {self.reclaims}"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("user")
    parser.add_argument("share")
    parser.add_argument("servers", nargs="+", metavar="HOST[:PORT]")
    options = parser.parse_args()
    password = os.environ.get("PASSWD") or getpass.getpass()
    # Turn off logging, because smbprotocol logs a traceback for each lost connection.
    logging.disable()
    stop = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stop.set())
    sys.stdout.reconfigure(line_buffering=True)
    try:
        Writer(options.servers, options.share, options.user, password, print).run(stop)
    except (Failure, SMBException, OSError, ValueError) as error:
        sys.exit(f"FAILED: {error}")


if __name__ == "__main__":
    main()
