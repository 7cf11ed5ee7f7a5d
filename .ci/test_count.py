"""The totals of count.py, on made-up logs."""

import json
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

PASSED = 'exit status of the step: 0'
RUNNING = '     Running unittests src/lib.rs (target/debug/build/a/1/out/a-1)'


def go(action, test, output=''):
    return json.dumps({'Time': '', 'Action': action, 'Test': test, 'Output': output})


def total(*logs):
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, f'step{n}.log') for n in range(len(logs))]
        for path, lines in zip(paths, logs, strict=True):
            path.write_text('\n'.join(lines))
        command = [sys.executable, Path(__file__).with_name('count.py'), 'total', *paths]
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
    return ran.returncode, ran.stdout.splitlines()


class Totals(unittest.TestCase):
    def test_functions_cases_skips_and_retries_are_counted_apart(self):
        rust = [RUNNING, 'test a ... ok', 'test b ... ignored, slow', 'test c ... ignored, needs root',
                '   Doc-tests a', 'test src/lib.rs - (line 1) ... ok', PASSED]
        interop = [go('pass', name) for name in ('TestA/x/1', 'TestA/x/2', 'TestA/x', 'TestA')] + [
            go('output', 'TestA', '    a_test.go:1: RETRY: etcd lost it\n'),
            go('output', 'TestB', '    a_test.go:2: no Helm\n'), go('skip', 'TestB'), PASSED]
        other = ['NOT CHECKED: no npm', '10 passed, 0 failed', PASSED]
        self.assertEqual(total(rust, [RUNNING, 'test b ... ok', PASSED], interop, other), (0, [
            'skipped: TestB: no Helm', 'skipped: a-1 c: needs root', 'skipped: step3: no npm',
            'retried: TestA: etcd lost it', 'cases that passed: 13, that failed: 0', 'skips: 3', 'retries: 1',
            'functions: 3 passed, 0 failed']))

    def test_every_kind_of_failure_fails_the_run(self):
        for log in [], ['exit status of the step: 1'], ['0 passed, 1 failed', PASSED], [go('fail', 'TestA'), PASSED]:
            status, lines = total(log)
            self.assertEqual((status, lines[-1]), (1, 'functions: 0 passed, 1 failed'), log)

    def test_a_suite_that_runs_no_test_fails_the_run(self):
        for log in [RUNNING], [go('pass', '')], [go('skip', 'TestA'), go('pass', '')], ['0 passed, 0 failed']:
            self.assertEqual(total([*log, PASSED])[0], 1, log)
        self.assertEqual(total(['a build has no tests', PASSED])[0], 0)

    def test_each_pattern_must_match_a_function_that_has_run(self):
        log = ['MUST RUN: ^TestA$', 'MUST RUN: ^TestB$', go('pass', 'TestA'), go('pass', 'TestBC'), PASSED]
        self.assertEqual(total(log)[0], 1)
        self.assertEqual(total([go('skip', 'TestB'), *log])[0], 1)
        self.assertEqual(total([go('pass', 'TestB'), *log])[0], 0)


if __name__ == '__main__':
    unittest.main()
