"""Tests of the rules by which a suite passes or fails."""

import contextlib
import io
import re
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import suites
from run import Runner
from verdict import (
    LEAKED_GOROUTINES,
    SERVER_STARTED,
    Expectation,
    Outcome,
    Result,
    read_expectations,
    read_result,
)

PASS, FAIL, SKIP = (f'--- {word}: TestA (0.01s)\n' for word in ('PASS', 'FAIL', 'SKIP'))
VALIDATED = 'Linearization success\nWatch validation success\nSerializable validation success\n'
LOW_LOAD = '    traffic.go:179: Requiring minimal 100.000000 qps before failpoint injection\n'


def run(outcomes: list[Outcome], pattern: str = '', **expected: Expectation) -> tuple[bool, int]:
    """Runs a suite whose only test, TestA, has these outcomes in turn. Returns the verdict and the number of runs."""
    with (tempfile.TemporaryDirectory() as logs, contextlib.redirect_stdout(io.StringIO()),
          mock.patch.object(Runner, 'execute', side_effect=outcomes) as execute):
        runner = Runner('e2e', Path(), Path(logs), {'TestA': suites.Test(Path(), 'TestA')}, expected)
        return runner.run(re.compile(pattern), rounds=1, jobs=1), execute.call_count


def accepted(output: str = '', **expected: Expectation) -> set[str]:
    """Returns the results of TestA with which the suite passes."""
    return {result for result in Result if run([Outcome(result, output)], '', **expected)[0]}


class Verdicts(unittest.TestCase):
    def test_a_result_needs_both_the_output_and_the_exit_status(self) -> None:
        skipped, passed = '    --- SKIP: TestA/b (0.00s)\n', '    --- PASS: TestA/c (0.00s)\n'
        for status, output, result in [
            (0, PASS, 'pass'), (1, FAIL + passed, 'fail'), (0, SKIP, 'skip'),
            (0, PASS + skipped, 'skip'), (0, PASS + skipped + passed, 'pass'),
            (0, 'testing: warning: no tests to run\nPASS\n', 'broken'), (137, '', 'broken'),
            (2, FAIL + 'panic: runtime error', 'aborted'), (2, 'panic: test timed out after 10m0s', 'aborted'),
            (2, "thread 'node' panicked at src/node.rs:1:1:\npanic: test timed out", 'broken'),
            (1, PASS, 'broken'), (1, PASS + LEAKED_GOROUTINES, 'pass'),
            (0, "etcd (m1) (7): thread 'node' panicked at src/node.rs:1:1:\n" + PASS, 'broken'),
        ]:
            self.assertEqual(read_result('e2e', 'TestA', status, output), result, output)

    def test_a_pass_counts_only_if_it_has_checked_the_server(self) -> None:
        for suite, output, result in [
            ('robustness', VALIDATED, 'pass'), ('robustness', 'Linearization success\n', 'fail'),
            ('kubernetes', SERVER_STARTED, 'pass'), ('kubernetes', '', 'no-server'),
        ]:
            self.assertEqual(read_result(suite, 'TestA', 0, output + PASS), result, output)

    def test_a_failure_counts_only_if_kubernetes_has_started_a_server(self) -> None:
        for status, output, result in [
            (1, FAIL, 'no-server'), (2, FAIL + 'panic: nil', 'no-server'), (2, 'panic: timeout', 'aborted'),
            (1, SERVER_STARTED + FAIL, 'fail'), (127, '', 'broken'),
        ]:
            self.assertEqual(read_result('kubernetes', 'TestA', status, output), result, output)

    def test_a_test_that_is_not_listed_must_pass(self) -> None:
        self.assertEqual(accepted(), {'pass'})

    def test_a_listed_test_must_have_the_listed_result_and_output(self) -> None:
        for result in 'fail', 'skip', 'aborted':
            self.assertEqual(accepted('known', TestA=Expectation(result, 'reason', 'known')), {result})
            self.assertEqual(accepted('other', TestA=Expectation(result, 'reason', 'known')), set())

    def test_an_expected_failure_does_not_hide_the_failure_of_another_subtest(self) -> None:
        expected = Expectation('fail', 'reason', 'known')
        for second, results in ('known', {'fail'}), ('other', set()):
            output = (f'=== RUN   TestA\n=== RUN   TestA/b\nknown\n=== RUN   TestA/c\n{second}\n{FAIL}'
                      '    --- FAIL: TestA/b (0.00s)\n    --- FAIL: TestA/c (0.00s)\n')
            self.assertEqual(accepted(output, TestA=expected), results)

    def test_a_test_that_depends_on_timing_may_fail_but_must_finish(self) -> None:
        self.assertEqual(accepted(TestA=Expectation('timing', 'reason')), {'pass', 'fail'})

    def test_a_listed_test_must_exist(self) -> None:
        self.assertEqual(accepted(TestRemoved=Expectation('fail', 'reason')), set())

    def test_an_empty_suite_fails(self) -> None:
        self.assertEqual(run([], 'TestOther'), (False, 0))

    def test_a_failed_set_up_is_repeated_once(self) -> None:
        low_load, passed = Outcome(Result.FAIL, LOW_LOAD + VALIDATED), Outcome(Result.PASS, '')
        self.assertEqual(run([low_load, passed]), (True, 2))
        self.assertEqual(run([low_load, low_load, passed]), (False, 2))

    def test_no_other_failure_is_repeated(self) -> None:
        hashes = '    main_test.go:176: hash mismatch\n'
        for output in '', LOW_LOAD + 'Linearization illegal', hashes + VALIDATED, LOW_LOAD + hashes + VALIDATED:
            self.assertEqual(run([Outcome(Result.FAIL, output), Outcome(Result.PASS, '')]), (False, 1), output)

    def test_the_list_is_valid(self) -> None:
        self.assertLessEqual(set(read_expectations((suites.HERE / 'expected.toml').read_text())), set(suites.SUITES))
        for tests, result in (['A', 'A'], 'skip'), (['A'], 'broken'), (['A'], 'timing'):
            with self.assertRaises(ValueError):
                read_expectations(f'[[e2e]]\nreason = "r"\ntests = {tests}\nresult = "{result}"')
