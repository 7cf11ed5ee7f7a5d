"""Reads the log of a step: cargo test, go test -json, or lines "N passed, N failed".

usage: count.py sum|failures|slowest|again LOG

sum       how many tests passed and failed; a repeated test counts by its last run
failures  the output of what failed
slowest   the Go tests and Rust test programs that took longest
again     a pattern for `go test -run` with the failed tests, if retry.txt lists all of them
"""

import json
import re
import sys
from pathlib import Path

LINES_PER_TEST = 60
LINES_PER_STEP = 400
SLOWEST = 15
SLOW_SECONDS = 5


class Log:
    """The results in a step's log."""

    def __init__(self, path):
        self.passed, self.failed, self.lines = 0, 0, []
        self.go, self.output, self.panicked = {}, {}, False
        self.seconds, self.program = {}, ''
        for line in Path(path).read_text(errors='replace').split('\n'):
            if line.startswith(('{"Time"', '{"ImportPath"')):
                try:
                    self.go_event(json.loads(line))
                except ValueError:  # Cut short, as by a process that was killed.
                    self.line(line)
            else:
                self.line(line)
        self.passed += sum(ok for name, ok in self.go.items() if name)
        self.failed += sum(not ok for name, ok in self.go.items() if name)

    def go_event(self, event):
        name, action = event.get('Test'), event['Action']
        if action in ('output', 'build-output'):
            self.output.setdefault(name, []).append(event['Output'])
            if event['Output'].startswith('panic: '):
                self.panicked = True
        elif action == 'pass':
            self.go[name] = True
        elif action == 'fail':
            if name or not self.failed_in_go():
                self.lines += self.output.pop(name, [])[-LINES_PER_TEST:]
            if not name and self.panicked:
                self.lines += self.panic()
            self.go[name] = False
        if name and 'Elapsed' in event:
            self.seconds[name] = event['Elapsed']

    def panic(self):
        """The start of a panic, such as a timeout with the tests that were running."""
        for lines in self.output.values():
            for at, line in enumerate(lines):
                if line.startswith('panic: '):
                    return lines[at:at + LINES_PER_TEST]
        return []

    def line(self, line):
        self.lines.append(line)
        if re.match(r'\s+(Running|Doc-tests) ', line):
            self.program = line.strip()
        if found := re.match(r'test result: .* finished in ([\d.]+)s', line):
            self.seconds[self.program] = self.seconds.get(self.program, 0) + float(found[1])
        found = re.match(r'test result: \w+\. (\d+) passed; (\d+) failed', line) \
            or re.fullmatch(r'(\d+) passed, (\d+) failed\s*', line)
        if found:
            self.passed += int(found[1])
            self.failed += int(found[2])

    def failed_in_go(self):
        """The Go tests that failed, without those that failed through a subtest."""
        names = [name for name, ok in self.go.items() if name and not ok]
        return [name for name in names if not any(other.startswith(name + '/') for other in names)]

    def again(self):
        lines = Path(__file__).with_name('retry.txt').read_text().splitlines()
        listed = '|'.join(line for line in lines if line and not line.startswith('#'))
        failed = self.failed_in_go()
        if self.panicked or not failed or not all(re.fullmatch(f'({listed})(/.*)?', name) for name in failed):
            return ''
        return '^(' + '|'.join(sorted({name.split('/')[0] for name in failed})) + ')$'


def main():
    command, path = sys.argv[1:]
    log = Log(path)
    if command == 'sum':
        print(log.passed, log.failed)
    elif command == 'failures':
        # Without the tests that passed, which would push the failures out.
        lines = [line.rstrip() for line in log.lines if line.strip() and not line.endswith(' ... ok')]
        for line in lines[-LINES_PER_STEP:]:
            print('   ' + line[:2000])
    elif command == 'slowest':
        for name in sorted(log.seconds, key=log.seconds.get, reverse=True)[:SLOWEST]:
            if log.seconds[name] >= SLOW_SECONDS:
                print(f'   {log.seconds[name]:4.0f} s  {name}')
    elif command == 'again':
        print(log.again())
    else:
        sys.exit(__doc__)


main()
