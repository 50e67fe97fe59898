"""Shows that the check of the scripts can fail, in a directory that is no Git repository."""

import tempfile
import unittest
from pathlib import Path

from lint_scripts import EXEMPT, complaints

UNQUOTED = "rm $1\n"
UNUSED_IMPORT = "import os\n"
WRONG_TYPE = 'COUNT: int = "one"\n'
UNTYPED = "def double(number):\n    return 2 * number\n"


class LintScripts(unittest.TestCase):
    def check(self, files: dict[str, str], exempt: str = "") -> str:
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in (files | {str(EXEMPT): exempt}).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
            (root / name).chmod(0o755 if text.startswith("#!") else 0o644)
        return "\n".join(complaints(root))

    def test_each_tool_finds_a_fault_by_extension_and_by_first_line(self) -> None:
        faults = {
            "new.sh": ("# shellcheck shell=sh\n" + UNQUOTED, "SC2086"),
            ".ci/hook": ("#!/bin/sh -e\n" + UNQUOTED, "SC2086"),
            "with space": ("#!/usr/bin/env bash\n" + UNQUOTED, "SC2086"),
            "unused.py": (UNUSED_IMPORT, "F401"),
            "unused-tool": ("#!/usr/bin/env -S python3 -u\n" + UNUSED_IMPORT, "F401"),
            "wrong.py": (WRONG_TYPE, "[assignment]"),
            "untyped-tool": ("#!/usr/bin/python3\n" + UNTYPED, "[no-untyped-def]"),
        }
        found = self.check({name: text for name, (text, _) in faults.items()})
        for name, (_, code) in faults.items():
            self.assertIn(name, found)
            self.assertIn(code, found)

    def test_good_exempt_and_generated_scripts_pass(self) -> None:
        files = {
            "good.sh": '#!/bin/sh\nrm "$1"\n',
            "good.py": "COUNT: int = 1\n",
            "old.py": UNUSED_IMPORT + WRONG_TYPE,
            "target/built.sh": UNQUOTED,
            "rules": "#!/usr/bin/make -f\n" + UNQUOTED,
        }
        self.assertEqual(self.check(files, exempt="# A comment.\nold.py\n"), "")

    def test_the_list_names_only_scripts_that_exist(self) -> None:
        self.assertIn("gone.sh no longer exists", self.check({}, exempt="gone.sh\n"))
