"""Reads the logs of steps: cargo test, go test -json, or lines "N passed, N failed".

usage: count.py step|total LOG...

step   prints what failed, the slowest tests and the counts of one step
total  prints each skip and retry with its reason, then the counts; fails if a step has failed

A *function* is a test function in Rust or Go. A *case* is a subtest, an example in the documentation, a seed, or a test
of another suite. A test says "NOT CHECKED: reason" for a part that it skips, and "RETRY: reason" if it repeats one.
A step that chooses tests by name prints "MUST RUN: pattern" for each name, and fails if no such function has run.
"""

import json
import re
import sys
from pathlib import Path
from typing import Any

LINES_PER_TEST = 60
LINES_PER_STEP = 400
SLOWEST = 15
SLOW_SECONDS = 5


class Log:
    """The results in a step's log."""

    def __init__(self, path: str) -> None:
        self.step = Path(path).stem
        self.functions: dict[str, bool] = {}
        self.subtests: dict[str, bool] = {}
        self.other_cases = {True: 0, False: 0}
        self.skips: list[tuple[str, str]] = []
        self.retries: list[tuple[str, str]] = []
        self.patterns: list[str] = []
        self.seconds: dict[str, float] = {}
        self.lines: list[str] = []
        self.output: dict[str, list[str]] = {}
        self.program = ''
        self.program_start = 0
        self.has_suite = False
        # A log without its last line is that of a step that was killed.
        self.status = 'none'
        for line in Path(path).read_text(errors='replace').split('\n'):
            try:
                event = line.startswith(('{"Time"', '{"ImportPath"')) and json.loads(line)
            except ValueError:
                event = None
            if event:
                self.go_event(event)
            else:
                self.line(line)

    def go_event(self, event: dict[str, Any]) -> None:
        name, action = event.get('Test', ''), event['Action']
        self.has_suite = True
        output = self.output.setdefault(name, [])
        if action in ('output', 'build-output'):
            output.append(event['Output'])
            self.note(name, event['Output'])
        elif action == 'skip':
            logged = [found[1] for line in output if (found := re.match(r'\s+\w+\.go:\d+: (.*)', line))]
            reason = logged[-1] if logged else 'no reason given'
            if 'NOT CHECKED: ' not in reason:
                self.skips.append((name, reason))
        elif action in ('pass', 'fail') and name:
            (self.subtests if '/' in name else self.functions)[name] = action == 'pass'
            self.seconds[name] = event.get('Elapsed', 0)
        if action == 'fail':
            self.lines += output[-LINES_PER_TEST:] + ([] if name else self.panic())

    def panic(self) -> list[str]:
        """The start of a panic, such as a timeout with the tests that were running."""
        for lines in self.output.values():
            for at, line in enumerate(lines):
                if line.startswith('panic: '):
                    return lines[at:at + LINES_PER_TEST]
        return []

    def note(self, name: str, line: str) -> None:
        if found := re.search(r'(NOT CHECKED|RETRY): (.*)', line):
            (self.retries if found[1] == 'RETRY' else self.skips).append((name, found[2]))

    def line(self, line: str) -> None:
        self.note(self.step, line)
        # Tests that passed would push the failures out.
        if not line.endswith(' ... ok'):
            self.lines.append(line)
        if found := re.match(r'\s+Running .*/(\S+)\)|\s+(Doc-tests .*)', line):
            self.program = found[1] or found[2]
            self.program_start = len(self.lines) - 1
            self.has_suite = True
        elif found := re.match(r'test (.+) \.\.\. (ok|FAILED|ignored)(?:, (.*))?', line):
            name = f'{self.program} {found[1]}'
            if found[2] == 'ignored':
                self.skips.append((name, found[3] or 'no reason given'))
            elif self.program.startswith('Doc-tests'):
                self.other_cases[found[2] == 'ok'] += 1
            else:
                self.functions[name] = found[2] == 'ok'
        elif found := re.match(r'test result: .* finished in ([\d.]+)s', line):
            self.seconds[self.program] = self.seconds.get(self.program, 0) + float(found[1])
            if line.startswith('test result: ok.'):
                del self.lines[self.program_start:]
            self.program_start = len(self.lines)
        elif found := re.fullmatch(r'(\d+) passed, (\d+) failed\s*', line):
            self.has_suite = True
            self.other_cases[True] += int(found[1])
            self.other_cases[False] += int(found[2])
        elif found := re.match(r'(\d+) histories checked .* (\d+) violations', line):
            self.other_cases[True] += int(found[1]) - int(found[2])
            self.other_cases[False] += int(found[2])
        elif found := re.fullmatch(r'MUST RUN: (.+)', line):
            self.patterns.append(found[1])
        elif found := re.fullmatch(r'exit status of the step: (\d+)', line):
            self.status = found[1]

    def cases(self, ok: bool) -> int:
        """A subtest that only groups others is no case."""
        groups = {name[:at] for name in self.subtests for at, letter in enumerate(name) if letter == '/'}
        return self.other_cases[ok] + sum(ok == result for name, result in self.subtests.items() if name not in groups)

    def ran_no_test(self) -> bool:
        """Cargo and Go succeed if a filter matches nothing, or if all tests are skipped."""
        return self.has_suite and not (self.functions or self.cases(True) or self.cases(False))

    def unmatched(self) -> list[str]:
        """The patterns of MUST RUN that match no function that has run."""
        return [pattern for pattern in self.patterns if not any(re.search(pattern, name) for name in self.functions)]

    def failures(self) -> int:
        """The failed functions. A step that fails without one counts as one."""
        has_failed = self.status != '0' or self.cases(False) > 0 or self.ran_no_test() or bool(self.unmatched())
        return sum(not ok for ok in self.functions.values()) or int(has_failed)


def step(log: Log) -> None:
    if log.failures():
        for line in [line.rstrip() for line in log.lines if line.strip()][-LINES_PER_STEP:]:
            print('   ' + line[:2000])
    if log.ran_no_test():
        print('   no test has run')
    for pattern in log.unmatched():
        print(f'   no test that matches {pattern} has run')
    for name, seconds in sorted(log.seconds.items(), key=lambda item: -item[1])[:SLOWEST]:
        if seconds >= SLOW_SECONDS:
            print(f'   {seconds:4.0f} s  {name}')
    print(f'   functions {sum(log.functions.values())}, cases {log.cases(True)}, skips {len(log.skips)}, '
          f'retries {len(log.retries)}, failures {log.failures()}')


def total(logs: list[Log]) -> bool:
    ran = {name for log in logs for name in log.functions}
    failed = {name for log in logs for name, ok in log.functions.items() if not ok}
    # Not those that one step leaves to another.
    skips = sorted({skip for log in logs for skip in log.skips if skip[0] in log.functions or skip[0] not in ran})
    retries = [retry for log in logs for retry in log.retries]
    for kind, notes in ('skipped', skips), ('retried', retries):
        for name, reason in notes:
            print(f'{kind}: {name}: {reason[:300]}')
    failures = sum(log.failures() for log in logs)
    if failures:
        print('failed steps:', *(log.step for log in logs if log.failures()))
    print(f'cases that passed: {sum(log.cases(True) for log in logs)}, '
          f'that failed: {sum(log.cases(False) for log in logs)}')
    print(f'skips: {len(skips)}')
    print(f'retries: {len(retries)}')
    print(f'functions: {len(ran - failed)} passed, {failures} failed')
    return not failures


def main() -> None:
    match sys.argv[1:]:
        case ['step', path]:
            step(Log(path))
        case ['total', *paths] if paths:
            sys.exit(0 if total([Log(path) for path in paths]) else 1)
        case _:
            sys.exit(__doc__)


if __name__ == '__main__':
    main()
