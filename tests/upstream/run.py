#!/usr/bin/env python3
"""Runs a test suite of etcd or Kubernetes against a program, and fails if a result differs from expected.toml.

    tests/upstream/run.py target/release/etch robustness         # one suite
    tests/upstream/run.py target/release/etch e2e CtlV3Version   # the tests that match a pattern

Needs Linux, Go 1.27, Python 3.15, curl, ip and unshare, and either root or user namespaces. Each test has its own
network namespace. The suites common and e2e build etcd 3.6, unless ETCD_3_6_BIN names that program.

Run robustness on an idle machine: if hundreds of requests time out, its checker may not finish. A run is repeated
once if its only error is too little load. The wrapper offers 11 failpoints, and a run need not draw them all. A
partition does not always cause the intended snapshot, because etch keeps more log entries. So the wrapper kills the
member after 20 s in any case, which fails the run if a busy machine has not made the member fall behind by then.

The suites are changed in two places. The network proxy of robustness gets a larger queue, because it otherwise blocks
after 16 failed connections. In Kubernetes' tests, the file that embeds etcd is replaced, so that the tests start etch.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from suites import HERE, SUITES, Test, prepare
from verdict import (
    Expectation,
    Outcome,
    Result,
    attempts,
    problem,
    read_expectations,
    read_result,
    suite_problems,
)

BUILD = Path(os.environ.get('CARGO_TARGET_DIR', HERE.parents[1] / 'target')).resolve() / 'upstream'
TIMEOUT_SECONDS = 600
EXPECTED_TIMEOUT_SECONDS = 120

# Runs a command in namespaces of its own, so that its fixed ports are free, no packet leaves, and no process outlives
# it. One test finds its own address by asking the kernel for the route to 8.8.8.8, which leads to loopback here.
ISOLATED = [
    'unshare', *(['--map-root-user'] if os.geteuid() else []), '--net', '--pid', '--kill-child', '--mount-proc',
    'sh', '-ec', '''
    PATH=$PATH:/usr/sbin:/sbin
    ip link set lo up
    ip address add 192.0.2.1/32 dev lo
    ip route add local 8.8.8.8 dev lo src 192.0.2.1
    "$@" || exit''', 'sh',
]

@dataclass(frozen=True)
class Runner:
    suite: str
    root: Path
    logs: Path
    tests: dict[str, Test]
    expected: dict[str, Expectation]

    def execute(self, test: Test, timeout: int) -> Outcome:
        pattern = '/'.join(f'^{part}$' for part in test.name.split('/'))
        variables = {name: value for name, value in os.environ.items() if not name.startswith(('ETCD', 'ETCH'))}
        variables |= {'UPSTREAM_SERVER': str(self.root / 'bin/etcd'), 'RESULTS_DIR': str(self.logs)}
        # Adds the output of the servers to the output of the test.
        variables['EXPECT_DEBUG'] = 'true'
        with tempfile.TemporaryDirectory(dir=self.root / 'tests') as directory:
            ran = subprocess.run(
                [*ISOLATED, test.executable, '-test.v', f'-test.run={pattern}', f'-test.timeout={timeout}s'],
                cwd=directory, env=variables | {'TMPDIR': directory}, check=False, text=True, errors='replace',
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return Outcome(read_result(self.suite, test.name, ran.returncode, ran.stdout), ran.stdout)

    def check(self, name: str, round_number: int) -> tuple[Result, str | None]:
        """Runs a test, and prints its result. Returns the result, and the problem if the result is unexpected."""
        expected, start = self.expected.get(name), time.monotonic()
        timeout = EXPECTED_TIMEOUT_SECONDS if expected and expected.result == Result.ABORTED else TIMEOUT_SECONDS
        outcomes = attempts(lambda: self.execute(self.tests[name], timeout))
        log = self.logs / f'{name.replace("/", "-")}.{round_number}.log'
        log.write_text(''.join(outcome.output for outcome in outcomes))
        result, why = outcomes[-1].result, problem(outcomes[-1], expected)
        report = f'{result:9} {time.monotonic() - start:4.0f} s  {name}\n'
        if len(outcomes) > 1:
            report += f'    RETRY: {name} had too little load before its fault\n'
        if expected and not why and result not in (Result.PASS, Result.NO_SERVER):
            report += f'    NOT CHECKED: {name} ({result}): {expected.reason}\n'
        print(report, end='', flush=True)
        return result, why and f'{name}: {result}, but {why}; see {log}'

    def run(self, pattern: re.Pattern[str], rounds: int, jobs: int) -> bool:
        """Runs the matching tests, and returns whether all results are as expected."""
        selected = [name for name in self.tests if pattern.search(name)]
        runs = [(name, number) for number in range(1, rounds + 1) for name in selected]
        with ThreadPoolExecutor(jobs) as pool:
            checked = list(pool.map(lambda run: self.check(*run), runs))
        counts = Counter(result for result, _ in checked)
        problems = suite_problems(list(self.tests), set(counts), self.expected) + [why for _, why in checked if why]
        for why in problems:
            print('UNEXPECTED:', why)
        print(f'{self.suite}:', ', '.join(f'{result} {counts[result]}' for result in Result))
        # .ci/count.py reads this line, in which expected failures do not count.
        print(f'{checked.count((Result.PASS, None))} passed, {len(problems)} failed')
        return not problems

def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument('program', type=Path, help='etch, or a directory with any etcd, etcdctl and etcdutl')
    parser.add_argument('suite', choices=SUITES)
    parser.add_argument('tests', nargs='?', default='', help='a regular expression that selects tests by name')
    parser.add_argument('--rounds', type=int, default=1, help='how often each test runs (default: 1)')
    parser.add_argument('--jobs', type=int, default=1, help='how many tests run at once (default: 1)')
    parser.add_argument('--logs', type=Path, default=BUILD / 'logs', help='default: target/upstream/logs')
    options = parser.parse_args()
    if min(options.rounds, options.jobs) < 1:
        parser.error('--rounds and --jobs must be at least 1')
    try:
        pattern = re.compile(options.tests)
    except re.error as error:
        parser.error(f'{options.tests} is not a regular expression: {error}')
    given = options.program.resolve()
    programs = {name: given / name if given.is_dir() else given for name in ('etcd', 'etcdctl', 'etcdutl')}
    for program in programs.values():
        if not os.access(program, os.X_OK):
            parser.error(f'{program} is not an executable file')
    if subprocess.call([*ISOLATED, 'true']) != 0:
        sys.exit('cannot set up a network namespace: install iproute2, and run this command as root')

    expected = read_expectations((HERE / 'expected.toml').read_text()).get(options.suite, {})
    logs = options.logs.resolve() / options.suite
    logs.mkdir(parents=True, exist_ok=True)
    print(f'building the suite {options.suite}; the logs of its tests will be in {logs}', flush=True)
    with tempfile.TemporaryDirectory() as root:
        runner = Runner(options.suite, Path(root), logs, prepare(options.suite, programs, BUILD, Path(root)), expected)
        sys.exit(0 if runner.run(pattern, options.rounds, options.jobs) else 1)

if __name__ == '__main__':
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as failure:
        sys.exit(str(failure))
