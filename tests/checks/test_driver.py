"""Tests the driver with trivial commands."""

import contextlib
import signal
import tempfile
import unittest
from pathlib import Path

import driver
from driver import Command

WHOLE = "The whole release check has passed."
INTERRUPT = "sleep 0.2; kill $PPID; sleep 600"


class Driver(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(contextlib.chdir(self.directory))
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        Path("code").write_text("first")
        self.parts = {name: [Command(f"echo {name} >>ran")] for name in ["build", "one", "two"]}

    def check(self, *selected):
        """Returns whether the release check passes, and the parts that it runs."""
        Path("ran").write_text("")
        code = Path("code").read_text
        selected = selected or self.parts
        passed, self.report = driver.release_check(self.parts, selected, self.directory, code)
        return passed, Path("ran").read_text().split()

    def test_a_partial_run_says_so_and_counts_towards_the_whole(self):
        self.assertEqual(self.check("two"), (True, ["build", "two"]))
        self.assertRegex(self.report, r"(?s)one +\| not run.*PARTIAL")
        self.assertNotIn(WHOLE, self.report)
        self.assertEqual(self.check(), (True, ["one"]))
        self.assertIn(WHOLE, self.report)

    def test_a_failed_part_is_repeated_and_its_failure_stays_in_the_table(self):
        self.parts["one"].append(Command("test -e mended"))
        self.assertEqual(self.check(), (False, ["build", "one", "two"]))
        self.assertNotIn(WHOLE, self.report)
        Path("mended").touch()
        self.assertEqual(self.check(), (True, ["one"]))
        self.assertIn("passed at attempt 2", self.report)

    def test_the_commands_of_a_part_run_at_the_same_time_and_each_can_fail_it(self):
        for first, second in [(0, 0), (1, 0), (0, 1)]:
            waits = f"timeout 60 sh -c 'until rm started; do sleep 0.01; done' && exit {first}"
            commands = [Command(waits), Command(f"touch started; exit {second}")]
            self.assertEqual(driver.passes(commands, "log", float("inf")), first == second)

    def test_nothing_runs_after_a_failed_build(self):
        self.parts["build"].append(Command("false"))
        self.assertEqual(self.check(), (False, ["build"]))

    def test_a_part_that_runs_no_test_or_skips_one_fails(self):
        for command in [Command("true 1 passed", ("1 passed",)), Command("echo skipped", (), ("skipped",))]:
            self.parts["one"] = [command]
            self.assertFalse(self.check()[0])

    def test_results_count_only_for_the_code_that_was_tested(self):
        self.parts["two"].append(Command("echo second >code"))
        self.assertEqual(self.check(), (False, ["build", "one", "two"]))
        self.assertEqual(self.check(), (True, ["build", "one", "two"]))

    def test_an_interrupted_run_ends_its_daemons_and_continues(self):
        self.parts["one"].append(Command(f"(setsid sleep 600 & echo $! >daemon); {INTERRUPT}"))
        self.assertEqual(self.check(), (False, ["build", "one"]))
        self.assertFalse(Path("/proc", Path("daemon").read_text().strip()).exists())
        self.parts["one"].pop()
        self.assertEqual(self.check(), (True, ["one", "two"]))

    def test_the_search_rotates_prints_its_failures_and_continues(self):
        stop = Command(INTERRUPT)
        parts = {"a": lambda: [Command("exit 7"), stop], "b": lambda: [Command("true"), stop]}
        passed, report = driver.search(parts, 600, self.directory)
        self.assertFalse(passed)
        self.assertRegex(report, r"(?s)a 1/2 \| FAILED.*b 1/2 \| passed.*    exit 7")
        parts["a"] = lambda: [stop, Command("true")]
        passed, report = driver.search(parts, 600, self.directory)
        self.assertTrue(passed)
        self.assertIn("a 2/2 | passed", report)

    def test_a_search_that_finishes_no_step_fails(self):
        passed, report = driver.search({"a": lambda: [Command("sleep 600")]}, 0.2, self.directory)
        self.assertFalse(passed)
        self.assertIn("No step has finished", report)
