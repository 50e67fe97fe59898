"""Runs ruff and mypy on each Python script, and shellcheck on each shell script.

    python3 tests/checks/lint_scripts.py

A script is recognised by its extension or its first line. Those in `unlinted-scripts.txt` are left out. Git
is not asked, so that the check is the same in a shallow clone and in a tarball.
"""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

Language = Literal["python", "shell"]

ROOT = Path(__file__).resolve().parents[2]
EXEMPT = Path("tests/checks/unlinted-scripts.txt")

# Where `.ci/install` puts the tools. They are also looked for in PATH.
TOOLS = os.environ.get("HOLDFAST_LINTERS", "/var/cache/holdfast/linters")

# What the builds write.
GENERATED = {Path("debian/.debhelper"), Path("debian/holdfast")}

EXTENSIONS: dict[str, Language] = {".py": "python", ".pyi": "python", ".sh": "shell", ".bash": "shell"}
INTERPRETERS: dict[bytes, Language] = {
    rb"#!.*\bpython[\d.]*(\s|$)": "python",
    rb"#!.*\b(a|ba|da|k)?sh(\s|$)": "shell",
}

# The exempt scripts have no annotations, and the modules of a guest or a container are not installed here.
MYPY = [
    "mypy",
    "--strict",
    "--scripts-are-modules",
    "--follow-imports=silent",
    "--allow-untyped-calls",
    "--ignore-missing-imports",
    "--no-error-summary",
    f"--cache-dir={os.devnull}",
]


def language_of(file: Path) -> Language | None:
    if file.suffix in EXTENSIONS:
        return EXTENSIONS[file.suffix]
    with file.open("rb") as opened:
        first_line = opened.readline(256)
    return next((found for pattern, found in INTERPRETERS.items() if re.match(pattern, first_line)), None)


def source_files(root: Path, directory: Path = Path()) -> Iterator[Path]:
    """Yields the regular files, relative to `root`, apart from those of builds and virtual environments."""
    for entry in sorted((root / directory).iterdir()):
        path = directory / entry.name
        if entry.is_symlink() or entry.name in {".git", "target"} or path in GENERATED:
            continue
        if entry.is_file():
            yield path
        elif entry.is_dir() and not any((entry / mark).exists() for mark in ["CACHEDIR.TAG", "pyvenv.cfg"]):
            yield from source_files(root, path)


def complaint_of(command: list[str], files: list[Path], root: Path) -> str | None:
    if not files:
        return None
    search_path = os.pathsep.join([f"{TOOLS}/python/bin", f"{TOOLS}/shell/bin", *os.get_exec_path()])
    try:
        result = subprocess.run(
            [*command, "--", *files],
            cwd=root,
            env=os.environ | {"PATH": search_path},
            capture_output=True,
            text=True,
            check=False,
        )
    except FileNotFoundError:
        return f"{command[0]} is not installed: run `.ci/install check`"
    return f"{command[0]} has failed:\n{result.stdout}{result.stderr}" if result.returncode else None


def complaints(root: Path) -> list[str]:
    """Checks the scripts below `root`."""
    lines = (root / EXEMPT).read_text().splitlines()
    exempt = {Path(line) for line in lines if line and not line.startswith("#")}
    files = list(source_files(root))
    languages = {file: language_of(root / file) for file in files if file not in exempt}
    python = [file for file, language in languages.items() if language == "python"]
    shell = [file for file, language in languages.items() if language == "shell"]
    found = [
        # Otherwise a new script of that name would be exempt.
        *(f"{gone} no longer exists: remove it from {EXEMPT}" for gone in sorted(exempt - set(files))),
        complaint_of(["shellcheck", "--external-sources", "--source-path=SCRIPTDIR"], shell, root),
        complaint_of(["ruff", "check", "--no-cache", f"--config={ROOT / 'ruff.toml'}"], python, root),
    ]
    # Scripts in different directories may have the same name, which one run of mypy does not allow.
    for directory in sorted({file.parent for file in python}):
        found.append(complaint_of(MYPY, [file for file in python if file.parent == directory], root))
    return [complaint for complaint in found if complaint]


if __name__ == "__main__":
    sys.exit("\n".join(complaints(ROOT)) or None)
