"""Runs the parts of `make release-check` and `make search`, and remembers their results."""

import contextlib
import ctypes
import dataclasses
import json
import os
import re
import signal
import string
import subprocess
import time
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36
# A part of the release check that takes this long hangs.
PART_SECONDS_MAX = 90 * 60
# How long a process gets to exit after each signal.
EXIT_SECONDS = 10


@dataclasses.dataclass
class Command:
    """A shell command. Many test programs succeed without testing anything, so the output counts too."""

    line: str
    # Patterns that the output must match.
    required: tuple = ()
    # Patterns that the output must not match.
    forbidden: tuple = ()


class OutOfTime(Exception):
    """A command was stopped at its deadline."""


def children():
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                yield int(stat.parent.name)


def end_descendants():
    """Ends all descendants. This process is a subreaper, so each becomes its child when its parent ends."""
    for number in [signal.SIGTERM, signal.SIGKILL]:
        signalled = set()
        deadline = time.monotonic() + EXIT_SECONDS
        while (left := set(children())) and time.monotonic() < deadline:
            for child in left - signalled:
                os.kill(child, number)
            signalled = {child for child in left if os.waitpid(child, os.WNOHANG)[0] == 0}
            time.sleep(0.02)
    if left:
        print(f"These processes cannot be killed: {sorted(left)}")


def execute(lines, logs, deadline):
    """Runs shell commands at the same time. Returns their exit codes, and leaves no process behind."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    processes = []
    codes = {}
    try:
        for line, log in zip(lines, logs):
            with log.open("wb", buffering=0) as file:
                file.write(f"$ {line}\n".encode())
                shell = ["bash", "-o", "pipefail", "-c", line]
                processes.append(subprocess.Popen(shell, stdin=subprocess.DEVNULL, stdout=file, stderr=file))
        while len(codes) < len(processes):
            if time.monotonic() >= deadline:
                raise OutOfTime
            # Reap orphans too. Samba and the tests would take a zombie for a running process.
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                time.sleep(0.01)
            elif any(pid == process.pid for process in processes):
                codes.setdefault(pid, os.waitstatus_to_exitcode(status))
        return [codes[process.pid] for process in processes]
    finally:
        end_descendants()
        for process in processes:
            process.poll()


def passes(commands, prefix, deadline):
    """Runs commands at the same time, each with its own log. Prints the reason for each failure."""
    logs = [Path(f"{prefix}{letter}.log") for letter in string.ascii_lowercase[: len(commands)]]
    codes = execute([command.line for command in commands], logs, deadline)
    passed = True
    for command, log, code in zip(commands, logs, codes):
        output = log.read_text(errors="replace").partition("\n")[2]
        patterns = (*command.required, *command.forbidden)
        found = {pattern for pattern in patterns if re.search(pattern, output, re.M)}
        faults = [f"the exit code is {code}"] if code else []
        faults += [f"the output lacks /{pattern}/" for pattern in command.required if pattern not in found]
        faults += [f"the output has /{pattern}/" for pattern in command.forbidden if pattern in found]
        if faults:
            print(*(f"  | {line[:300]}" for line in output.splitlines()[-30:]), sep="\n")
            print(f"FAILED: {faults[0]}. See {log}. To repeat it:\n\n    {command.line}\n")
            passed = False
    return passed


def load(path):
    return json.loads(path.read_text()) if path.exists() else {}


def save(path, state):
    new = path.with_suffix(".new")
    new.write_text(json.dumps(state, indent=1))
    new.replace(path)


def table(rows):
    """Formats a header and rows as Markdown that is also readable on a terminal."""
    widths = [max(map(len, column)) for column in zip(*rows)]
    rows = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def minutes(seconds):
    return f"{seconds / 60:.1f}"


def release_check(parts, selected, directory, fingerprint):
    """Runs the selected parts that have not passed yet. Returns whether all have now passed, and a report.

    `parts` has the commands of each part, which run at the same time. The first part builds what the others
    test, so it is always selected. `fingerprint()` identifies the code. Results for other code do not count.
    """
    path = directory / "results.json"
    code = fingerprint()
    results = load(path).get(code, {})
    # Forget other code at once, because its build is about to be overwritten.
    save(path, {code: results})
    build = next(iter(parts))
    selected = [name for name in parts if name == build or name in selected]

    def has_passed(name):
        return name in results and results[name][-1]["passed"]

    try:
        for name in selected:
            if has_passed(name):
                continue
            logs = directory / f"{name}.{len(results.get(name, [])) + 1}"
            print(f"{time.strftime('%H:%M')} {name}: {logs}*.log")
            started = time.monotonic()
            try:
                passed = passes(parts[name], logs, started + PART_SECONDS_MAX)
            except OutOfTime:
                print(f"FAILED: {name} hangs.")
                passed = False
            if fingerprint() != code:
                print(f"The code has changed while {name} ran, so its result does not count.")
                break
            results.setdefault(name, []).append({"passed": passed, "seconds": time.monotonic() - started})
            save(path, {code: results})
            if not has_passed(build):
                break
    except KeyboardInterrupt:
        print("Interrupted. The same command continues.")

    rows = [["part", "result", "minutes"]]
    for name in parts:
        if attempts := results.get(name):
            result = "passed" if has_passed(name) else "FAILED"
            if len(attempts) > 1:
                result += f" at attempt {len(attempts)}"
            rows.append([name, result, minutes(attempts[-1]["seconds"])])
        else:
            rows.append([name, "not run", ""])
    rows.append(["total", "", minutes(sum(attempts[-1]["seconds"] for attempts in results.values()))])
    passed = all(map(has_passed, selected))
    if not passed:
        verdict = "The release check has NOT passed."
    elif len(selected) < len(parts):
        verdict = f"PARTIAL: {len(selected)} selected parts have passed. A release needs all {len(parts)}."
    else:
        verdict = "The whole release check has passed."
    return passed, f"{table(rows)}\n\n{verdict}"


def search(parts, seconds, directory):
    """Runs one step of each part in turn until the time is up. Returns whether it has passed, and a report.

    `parts` has a function for each part, which returns its steps with new seeds. A step is a `Command`.
    """
    path = directory / "rotation.json"
    # The number of steps that each part has made. The part that has waited longest comes first.
    made = load(path)
    made = {name: 0 for name in parts if name not in made} | made
    deadline = time.monotonic() + seconds
    rows = []
    failed = []
    with contextlib.suppress(KeyboardInterrupt):
        while (started := time.monotonic()) < deadline:
            name = next(name for name in made if name in parts)
            steps = list(parts[name]())
            index = made[name] % len(steps)
            title = f"{name} {index + 1}/{len(steps)}"
            print(f"{time.strftime('%H:%M')} {title}: {steps[index].line}")
            try:
                logs = directory / f"{name}.{made[name] + 1}"
                result = "passed" if passes([steps[index]], logs, deadline) else "FAILED"
            except OutOfTime:
                result = "out of time"
            if result == "FAILED":
                failed.append(steps[index].line)
            # The next search begins with a step that ran out of time, unless the step had a whole search to
            # itself. It would then block the rotation.
            if result != "out of time" or not rows:
                made[name] = made.pop(name) + 1
                save(path, made)
            rows.append([title, result, minutes(time.monotonic() - started)])

    has_tested = any(result == "passed" for _, result, _ in rows)
    if failed:
        verdict = "\n\n    ".join(["These commands repeat the failures:", *failed])
    elif has_tested:
        verdict = "The steps that have finished found no failure."
    else:
        verdict = "No step has finished. Give the search more minutes."
    return has_tested and not failed, f"{table([['step', 'result', 'minutes'], *rows])}\n\n{verdict}"
