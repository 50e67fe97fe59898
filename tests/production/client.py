"""Kerberos clients that write until their server dies, reclaim their handles, and check all data.

    client.py NAME

NAME is the prefix of their files. The local file NAME.ready appears when all clients write. Prints one result
for each client. Needs a ticket (kinit).
A further client has NAME-temporary open with FILE_DELETE_ON_CLOSE, and never returns.

The protocol is that of PyPI's smbprotocol. The contexts are those that Windows sends.
"""

import hashlib
import os
import pathlib
import sys
import threading
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor

from smbprotocol import create_contexts as contexts
from smbprotocol import open as smb
from smbprotocol.connection import Connection
from smbprotocol.exceptions import SMBException, SMBResponseException
from smbprotocol.session import Session
from smbprotocol.tree import TreeConnect

SERVER = "files.example.test"
KINDS = ["signed", "encrypted", "compounds", "two-channels"]
IN_FLIGHT = 8
BLOCK = 4096
# Seconds, after which the test hangs.
TIMEOUT = 180
READ_WRITE_HANDLE = 7
SESSION_FLAG_BINDING = 1


def block(number):
    return hashlib.shake_128(str(number).encode()).digest(BLOCK)


def context(kind, **fields):
    made = kind()
    for name, value in fields.items():
        made[name] = value
    return made


def granted(response, kind):
    return next(found for found in response if isinstance(found, kind))


class Client:
    def __init__(self, name, kind):
        self.path, self.kind = f"{name}-{kind}", kind
        self.guid, self.create_guid, self.lease_key = uuid.uuid4(), uuid.uuid4(), os.urandom(16)
        self.acknowledged = 0

    def new_session(self):
        connection = Connection(self.guid, SERVER)
        connection.connect(timeout=20)
        return Session(connection, require_encryption=False, hostname_override=SERVER, auth_protocol="kerberos")

    def connect(self):
        """Returns what a client compares after a reconnect (MS-SMB2 3.2.5.2)."""
        self.session = self.new_session()
        self.session.connect()
        share = "encrypted" if self.kind == "encrypted" else "projects"
        self.tree = TreeConnect(self.session, rf"\\{SERVER}\{share}")
        self.tree.connect()
        assert self.session.signing_required and self.tree.encrypt_data == (self.kind == "encrypted")
        first = self.session.connection
        self.channels = [first] + ([self.bind()] if self.kind == "two-channels" else [])
        return first.server_guid, first.dialect, str(first.server_security_mode), str(first.server_capabilities)

    def bind(self):
        """Adds a channel, which smbprotocol lacks: a logon with a flag, signed by the session (3.2.4.2.3)."""
        bound = self.new_session()
        for shared in ["session_id", "signing_key", "tree_connect_table"]:
            setattr(bound, shared, getattr(self.session, shared))
        channel, send = bound.connection, bound.connection.send
        channel.session_table[bound.session_id] = bound

        def send_binding(setup, **arguments):
            setup["flags"] = SESSION_FLAG_BINDING
            return send(setup, **arguments)

        channel.send = send_binding
        bound.connect()
        channel.send = send
        return channel

    def call(self, requests):
        """Sends all requests before it waits for a response. Returns the responses."""
        messages, ids = [message for message, _ in requests], (self.session.session_id, self.tree.tree_connect_id)
        channels = self.channels * len(requests)
        if self.kind == "compounds":
            sent = channels[0].send_compound(messages, *ids, related=True)
        else:
            sent = [channel.send(message, *ids) for channel, message in zip(channels, messages)]
        return [channel.receive(request, timeout=TIMEOUT) for channel, request in zip(channels, sent)]

    def open(self, *more):
        """Opens or reclaims the file, and returns the contexts of the response."""
        self.file = smb.Open(self.tree, self.path)
        lease = context(
            contexts.SMB2CreateRequestLeaseV2,
            lease_key=self.lease_key,
            lease_state=READ_WRITE_HANDLE,
            parent_lease_key=bytes(16),
            epoch=bytes(2),
        )
        access = smb.FilePipePrinterAccessMask.GENERIC_READ | smb.FilePipePrinterAccessMask.GENERIC_WRITE
        options = smb.CreateOptions.FILE_NON_DIRECTORY_FILE
        if self.kind == "temporary":
            access |= smb.FilePipePrinterAccessMask.DELETE
            options |= smb.CreateOptions.FILE_DELETE_ON_CLOSE
        create, parse = self.file.create(
            smb.ImpersonationLevel.Impersonation,
            access,
            smb.FileAttributes.FILE_ATTRIBUTE_NORMAL,
            smb.ShareAccess.FILE_SHARE_READ,
            smb.CreateDisposition.FILE_OVERWRITE_IF,
            options,
            [*more, lease],
            smb.RequestedOplockLevel.SMB2_OPLOCK_LEVEL_LEASE,
            send=False,
        )
        related = [self.write(self.acknowledged)[0]] if self.kind == "compounds" else []
        ids = self.session.session_id, self.tree.tree_connect_id
        first, *others = self.channels[0].send_compound([create, *related], *ids, related=True)
        response = parse(first)
        for request in others:
            self.channels[0].receive(request, timeout=TIMEOUT)
            self.acknowledged += 1
        state = granted(response, contexts.SMB2CreateResponseLeaseV2)["lease_state"]
        assert state.get_value() == READ_WRITE_HANDLE, state
        return response

    def write(self, number):
        return self.file.write(block(number), number * BLOCK, send=False)

    def write_more(self):
        """Like a real client, it repeats only what it has not seen acknowledged."""
        self.call([self.write(self.acknowledged + number) for number in range(IN_FLIGHT)])
        self.acknowledged += IN_FLIGHT

    def lock(self, flags):
        self.file.lock([context(smb.SMB2LockElement, offset=1 << 40, length=1, flags=flags)])

    def run(self, all_write):
        server = self.connect()
        durable = context(contexts.SMB2CreateDurableHandleRequestV2, create_guid=self.create_guid)
        others = contexts.SMB2CreateQueryMaximalAccessRequest(), context(contexts.SMB2CreateAllocationSize)
        granted(self.open(durable, *others), contexts.SMB2CreateDurableHandleResponseV2)
        self.lock(smb.LockFlags.SMB2_LOCKFLAG_EXCLUSIVE_LOCK)
        self.write_more()
        all_write.wait()
        try:
            while True:
                self.write_more()
                time.sleep(0.1)
        except SMBResponseException:
            raise
        except (SMBException, OSError):
            pass

        # There is no retry: after one refused tree connect, macOS unmounts the volume.
        assert self.connect() == server, "it is another server"
        ids = {"file_id": self.file.file_id, "create_guid": self.create_guid}
        self.open(context(contexts.SMB2CreateDurableHandleReconnectV2, **ids))
        self.write_more()
        # Fails if the lock is lost.
        self.lock(smb.LockFlags.SMB2_LOCKFLAG_UNLOCK)
        for number in range(self.acknowledged):
            assert self.file.read(number * BLOCK, BLOCK) == block(number), f"block {number} differs"
        self.file.close()


def main(name):
    temporary = Client(name, "temporary")
    temporary.connect()
    durable = context(contexts.SMB2CreateDurableHandleRequestV2, create_guid=temporary.create_guid, timeout=1)
    granted(temporary.open(durable), contexts.SMB2CreateDurableHandleResponseV2)
    all_write = threading.Barrier(len(KINDS), pathlib.Path(f"{name}.ready").touch, TIMEOUT)

    def result(kind):
        try:
            Client(name, kind).run(all_write)
            return f"{kind}: reclaimed"
        except Exception as error:
            all_write.abort()
            traceback.print_exc()
            return f"{kind}: {type(error).__name__}"

    with ThreadPoolExecutor(len(KINDS)) as threads:
        print(*threads.map(result, KINDS), sep="\n")


main(*sys.argv[1:])
