"""Reads the output of one Go test, and compares the result with expected.toml."""

import re
import tomllib
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

# The robustness suite also passes if it has left out a validation, for example because it found no log entries.
VALIDATIONS = ('Linearization success', 'Watch validation success', 'Serializable validation success')
SERVER_STARTED = 'starting the server under test:'
# etcd's suites ignore the exit status of a server, and would take a panic for a crash that they have caused.
SERVER_PANICKED = ' panicked at '
# etcd's TestMain makes this check for a whole suite. It fails after a single test that does not wait for its server.
LEAKED_GOROUTINES = 'Unexpected goroutines running after all test(s)'


class Result(StrEnum):
    PASS = 'pass'
    FAIL = 'fail'
    SKIP = 'skip'
    # The test's own process has panicked, as it also does at its timeout.
    ABORTED = 'aborted'
    # A server has panicked, or the test has not reported a result.
    BROKEN = 'broken'
    # A test of Kubernetes has ended without starting a server, so its result says nothing about the server.
    NO_SERVER = 'no-server'


@dataclass(frozen=True)
class Outcome:
    result: Result
    output: str


@dataclass(frozen=True)
class Expectation:
    """An entry of expected.toml, which explains the fields."""

    result: str
    reason: str
    output: str = ''


def read_expectations(text: str) -> dict[str, dict[str, Expectation]]:
    """Returns the entries by suite and test."""
    suites: dict[str, dict[str, Expectation]] = {}
    for suite, entries in tomllib.loads(text).items():
        tests = suites[suite] = {}
        for entry in entries:
            for name in entry.pop('tests'):
                if name in tests or entry['result'] not in ('fail', 'skip', 'aborted', 'timing'):
                    raise ValueError(f'{name} is listed twice, or with an unknown result')
                if entry['result'] != 'skip' and not entry.get('output'):
                    raise ValueError(f'{name} is listed without the output of its failure')
                tests[name] = Expectation(**entry)
    return suites


def read_result(suite: str, name: str, status: int, output: str) -> Result:
    """Returns the result of the test `name`, given the exit status and the verbose output of its process."""
    results = {test: result for result, test in re.findall(r'--- (PASS|FAIL|SKIP): (\S+) \(', output)}
    subtests = {result for test, result in results.items() if test.startswith(f'{name}/')}
    if SERVER_PANICKED in output:
        return Result.BROKEN
    if suite == 'kubernetes' and name in results and SERVER_STARTED not in output:
        return Result.NO_SERVER
    if status == 2 and 'panic: ' in output:
        return Result.ABORTED
    if name not in results or status not in (0, 1):
        return Result.BROKEN
    if results[name] == 'FAIL':
        return Result.FAIL
    if status != 0 and LEAKED_GOROUTINES not in output:
        return Result.BROKEN
    if results[name] == 'SKIP' or subtests == {'SKIP'}:
        return Result.SKIP
    if suite == 'robustness' and not all(line in output for line in VALIDATIONS):
        return Result.FAIL
    return Result.PASS


def has_only_set_up_failed(outcome: Outcome) -> bool:
    """Whether a robustness run has passed all validations, and has only had too little load before its fault."""
    # All errors of a run come from these two files, which log nothing else.
    errors = re.findall(r'^\s+(?:main_test|traffic)\.go:\d+: ?(.*)', outcome.output, re.MULTILINE)
    return (outcome.result == Result.FAIL and len(errors) == 1 and errors[0].startswith('Requiring minimal ')
            and all(line in outcome.output for line in VALIDATIONS))


def attempts(run: Callable[[], Outcome]) -> list[Outcome]:
    """Runs a test, and repeats it once if only its set-up has failed. The last outcome counts."""
    first = run()
    return [first, run()] if has_only_set_up_failed(first) else [first]


def failures(output: str) -> list[str]:
    """Returns the output of each failed test that has no failed subtest, or the whole output if no test has failed."""
    failed = re.findall(r'--- FAIL: (\S+) \(', output)
    leaves = [test for test in failed if not any(other.startswith(f'{test}/') for other in failed)]
    parts = re.split(r'=== (?:RUN|CONT|NAME) +(\S+)$', output, flags=re.MULTILINE)
    sections = list(zip(parts[1::2], parts[2::2], strict=True))
    return [''.join(text for test, text in sections if test == leaf) for leaf in leaves] or [output]


def problem(outcome: Outcome, expected: Expectation | None) -> str | None:
    """Says why the outcome fails the suite, if it does."""
    if expected is None:
        return None if outcome.result in (Result.PASS, Result.NO_SERVER) else 'the test must pass'
    if expected.result == 'timing' and outcome.result in (Result.PASS, Result.NO_SERVER):
        return None
    if outcome.result != (Result.FAIL if expected.result == 'timing' else expected.result):
        return f'expected.toml lists the test as "{expected.result}"'
    if not all(re.search(expected.output, text) for text in failures(outcome.output)):
        return f'the output does not match "{expected.output}"'
    return None


def suite_problems(existing: list[str], results: set[Result], expected: dict[str, Expectation]) -> list[str]:
    """Returns the problems that belong to no run of a test."""
    stale = [f'expected.toml lists {name}, which does not exist' for name in expected if name not in existing]
    return stale + ([] if results - {Result.NO_SERVER} else ['no test has started a server'])
