"""Real programs at work in a directory of a share. They run in the guest.

A step raises an exception if its program reports an error. `wrong_data` checks all steps that have succeeded.
It gets the same directory through a new mount, so that it reads nothing from the writer's cache.
"""
import contextlib
import fcntl
import hashlib
import os
import sqlite3
import subprocess
import time
import zipfile
from pathlib import Path


class Failed(Exception):
    """A command has exited with an error."""


def sh(command, directory=None):
    ended = subprocess.run(["sh", "-ec", command], cwd=directory, text=True, errors="replace",
                           stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if ended.returncode != 0:
        raise Failed(" | ".join(ended.stdout.splitlines()[:2])[:200])
    return ended.stdout.strip()


def try_lock(file):
    """Locks the first byte. False if another client has it."""
    try:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
    except PermissionError:
        return False
    return True


class Program:
    def __init__(self, home):
        self.home = Path(home)
        self.scratch = Path(f"/run/scratch{os.getpid()}")
        self.steps = 0
        self.acknowledged = []
        self.home.mkdir(exist_ok=True)
        self.scratch.mkdir()
        self.prepare()

    def next_step(self):
        self.steps += 1
        self.step(self.steps)

    def prepare(self):
        pass

    def close(self):
        """What a user does after an error, and at the end. The next step starts the program again."""

    def missing(self, what, found):
        return [f"{what} {item} is lost" for item in self.acknowledged if item not in found]


class Sqlite(Program):
    """One writer with a lasting connection. SMB has no locks that can be upgraded, so it takes none."""

    database = None

    def connect(self, home):
        return sqlite3.connect(f"file:{home}/database?nolock=1", uri=True, isolation_level=None)

    def step(self, number):
        self.database = self.database or self.connect(self.home)
        self.database.execute("create table if not exists rows (writer, number, data)")
        self.database.execute("insert into rows values (?, ?, ?)", (os.getpid(), number, os.urandom(1500)))
        self.acknowledged.append(number)

    def close(self):
        database, self.database = self.database, None
        if database:
            database.close()

    def wrong_data(self, home):
        with contextlib.closing(self.connect(home)) as database:
            rows = database.execute("select number from rows where writer = ?", (os.getpid(),))
            damages = [text for text, in database.execute("pragma integrity_check") if text != "ok"]
            return damages + self.missing("commit", {number for number, in rows})


class SharedSqlite(Sqlite):
    """One of two writers. A byte-range lock on a second file guards each transaction."""

    LOCK_TIMEOUT = 100
    guard = None

    def step(self, number):
        self.guard = self.guard or open(self.home / "guard", "a+")
        deadline = time.monotonic() + self.LOCK_TIMEOUT
        while not try_lock(self.guard):
            if time.monotonic() > deadline:
                raise Failed("the lock stays taken")
            time.sleep(0.1)
        super().step(number)
        fcntl.lockf(self.guard, fcntl.LOCK_UN, 1)

    def close(self):
        super().close()
        guard, self.guard = self.guard, None
        if guard:
            guard.close()


class Git(Program):
    GIT = "git -c user.name=tester -c user.email=tester@example.test -c gc.auto=0 -c maintenance.auto=false"

    def prepare(self):
        sh("git init --quiet --template= --initial-branch main", self.home)

    def step(self, number):
        # git notices a change by the size. The client's cached write time may be the same.
        (self.home / f"file{number % 5}").write_text(os.urandom(2000 + number).hex())
        sh(f"{self.GIT} add .; {self.GIT} commit --quiet --message {number}", self.home)
        self.acknowledged.append(str(number))

    def close(self):
        sh("rm -f .git/*.lock .git/refs/heads/*.lock", self.home)

    def wrong_data(self, home):
        sh("git fsck --full --no-dangling", home)
        return self.missing("commit", sh("git log --format=%s", home).split())


class Rsync(Program):
    """Copies a tree, renames the copy, and sometimes removes an older one."""

    def prepare(self):
        for number in range(6):
            directory = self.scratch / f"directory{number % 2}"
            directory.mkdir(exist_ok=True)
            (directory / f"file{number}").write_bytes(os.urandom(3000 << number))

    def step(self, number):
        sh(f"rsync --recursive --times {self.scratch}/ new{number}", self.home)
        os.rename(self.home / f"new{number}", self.home / f"copy{number}")
        self.acknowledged.append(number)
        if number % 4 == 0:
            sh(f"rm -r copy{self.acknowledged.pop(0)}", self.home)

    def wrong_data(self, home):
        def contents(tree):
            return {file.relative_to(tree): file.read_bytes() for file in tree.glob("*/file*")}

        original = contents(self.scratch)
        equal = [number for number in self.acknowledged if contents(Path(home, f"copy{number}")) == original]
        return self.missing("copy", equal)


class Fio(Program):
    """Direct random writes to a new file, which fio reads back and verifies."""

    FIO = ("fio --thread --minimal --rw=randwrite --bs=16k --size=1m --direct=1 --fallocate=none"
           " --verify=crc32c --verify_state_save=0")

    def prepare(self):
        self.mismatches = []

    def step(self, number):
        try:
            sh(f"{self.FIO} --rate_iops=30,30 --verify_backlog=16 --name=file{number}", self.home)
        except Failed as failure:
            if "verify" in str(failure):
                self.mismatches.append(str(failure))
            raise
        self.acknowledged.append(number)

    def wrong_data(self, home):
        jobs = " ".join(f"--name=file{number}" for number in self.acknowledged)
        sh(f"{self.FIO} --verify_only {jobs}", home)
        return self.mismatches


class LoopDevice(Program):
    """An ext4 in a file of the share, like the disk of a virtual machine."""

    def prepare(self):
        sh("truncate --size 64M disk; mkfs.ext4 -q -b 4096 -E nodiscard disk", self.home)

    def data(self, number):
        return hashlib.sha256(b"%d" % number).digest() * 100

    def step(self, number):
        if not self.scratch.is_mount():
            sh(f"mount -o loop,errors=remount-ro disk {self.scratch}", self.home)
        with open(self.scratch / str(number), "wb", buffering=0) as file:
            file.write(self.data(number))
            os.fsync(file.fileno())
        self.acknowledged.append(number)

    def close(self):
        sh(f"umount {self.scratch} || true")

    def wrong_data(self, home):
        # The exit code 1 means that e2fsck has done what it does at a boot, such as replaying the journal.
        sh(f"""cat {home}/disk >/run/disk; e2fsck -fp /run/disk || test $? = 1
               mount -o loop,ro /run/disk {self.scratch}""")
        files = self.scratch.glob("[0-9]*")
        return self.missing("file", [int(file.name) for file in files
                                     if file.read_bytes() == self.data(int(file.name))])


class LibreOffice(Program):
    """Writer has a document open, with its locks. Each step adds a word and saves."""

    ENDPOINT = "socket,host=127.0.0.1,port=7001;urp;"
    document = None

    def prepare(self):
        import uno
        from com.sun.star.connection import NoConnectException

        subprocess.Popen(["soffice", "--headless", "--norestore", f"--accept={self.ENDPOINT}"])
        resolver = uno.getComponentContext().ServiceManager.createInstance("com.sun.star.bridge.UnoUrlResolver")
        office = None
        while office is None:
            time.sleep(0.5)
            with contextlib.suppress(NoConnectException):
                office = resolver.resolve(f"uno:{self.ENDPOINT}StarOffice.ServiceManager")
        self.desktop = office.createInstance("com.sun.star.frame.Desktop")
        self.url = (self.home / "letter.odt").as_uri()
        self.document = self.desktop.loadComponentFromURL("private:factory/swriter", "_blank", 0, ())
        self.document.storeAsURL(self.url, ())

    def step(self, number):
        word = f"[{number}]"
        self.document.Text.End.String = word
        if self.document.isReadonly():
            self.document.storeAsURL(self.url, ())
        else:
            self.document.store()
        self.acknowledged.append(word)

    def close(self):
        # A repeated creation leaves an empty lock file, which Writer takes for that of an unknown user.
        sh("find . -name '.~lock.*' -empty -delete", self.home)

    def wrong_data(self, home):
        self.document.close(True)
        with zipfile.ZipFile(f"{home}/letter.odt") as archive:
            return self.missing("word", archive.read("content.xml").decode())


class IdleClient:
    """Has a lock on one file and the data of another in its cache, and then sends nothing."""

    def __init__(self, mount, name):
        self.name = name
        self.locked = os.open(f"{mount}/{name}.locked", os.O_RDWR | os.O_CREAT)
        assert try_lock(self.locked)
        self.cached = os.open(f"{mount}/{name}.cached", os.O_RDWR | os.O_CREAT)
        os.write(self.cached, b"old")
        os.fsync(self.cached)
        assert os.pread(self.cached, 3, 0) == b"old"

    def losses(self, other_mount):
        """Lets a colleague use both files, and returns what this client has lost without an error."""
        losses = []
        with open(f"{other_mount}/{self.name}.locked", "r+") as theirs:
            if try_lock(theirs):
                losses.append("lock")
        with open(f"{other_mount}/{self.name}.cached", "r+") as theirs:
            theirs.write("new")
        # A server does not wait for the break of a read lease.
        deadline = time.monotonic() + 5
        while os.pread(self.cached, 3, 0) != b"new":
            if time.monotonic() > deadline:
                losses.append("cache")
                break
            time.sleep(0.1)
        os.close(self.locked)
        os.close(self.cached)
        return losses
