"""Builds the suites from their Go modules, and lists their tests."""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
INTEROP = HERE.parent / 'interop'
ETCD = 'go.etcd.io/etcd/tests/v3'
KUBERNETES = 'k8s.io/apiserver'
SUITES = ('common', 'e2e', 'robustness', 'kubernetes')

# All packages of the API server that have tests with an etcd.
KUBERNETES_PACKAGES = ('storage/etcd3', 'storage/cacher', 'storage/cacher/delegator', 'storage/storagebackend/factory',
                       'registry/generic/registry', 'reconcilers', 'util/peerproxy')

# Go cannot list subtests. These are all scenarios of robustness/scenarios/scenarios.go that need no LazyFS.
TRAFFIC = ('EtcdHighTraffic', 'EtcdTrafficDeleteLeases', 'KubernetesHighTraffic', 'KubernetesLowTraffic')
REGRESSIONS = (13766, 14370, 14685, 15220, 15271, 17529, 17780, 18089, 19179, 20221)
SCENARIOS = [f'TestRobustnessExploratory/{traffic}/ClusterOfSize{size}' for size in (1, 3) for traffic in TRAFFIC]
SCENARIOS += [f'TestRobustnessRegression/Issue{number}' for number in REGRESSIONS]


@dataclass(frozen=True)
class Test:
    executable: Path
    name: str


def go(*arguments: str | Path, module: Path = HERE) -> str:
    return subprocess.check_output(['go', '-C', module, *arguments], text=True)


def source(name: str, module: Path = HERE) -> Path:
    """Downloads the version of a Go module that `module` requires, and returns its read-only directory."""
    return Path(json.loads(go('mod', 'download', '-json', name, module=module))['Dir'])


def copy_module(name: str, copy: Path) -> str:
    """Copies a module, because Go cannot replace a file in its cache. Returns the flag that builds with the copy."""
    shutil.rmtree(copy, ignore_errors=True)
    subprocess.check_call(['cp', '-r', '--no-preserve=mode', source(name), copy])
    for suffix in '.mod', '.sum':
        shutil.copy(HERE / f'go{suffix}', copy.with_suffix(suffix))
    go('mod', 'edit', f'-replace={name}={copy}', copy.with_suffix('.mod'))
    return f'-modfile={copy.with_suffix(".mod")}'


def repair_proxy(build: Path) -> str:
    """Enlarges the error queue of the suite's proxy between members, and returns the flag that builds with that proxy.

    Nobody reads the queue. After 16 connections to a member that is down, the proxy would never forward again.
    """
    flag = copy_module('go.etcd.io/etcd/pkg/v3', build / 'pkg')
    file = build / 'pkg/proxy/server.go'
    text, queue = file.read_text(), 'chan error, 16)'
    if queue not in text:
        raise OSError(f'{file} has changed: check whether repair_proxy is still needed')
    file.write_text(text.replace(queue, 'chan error, 1<<16)'))
    return flag


def compile_tests(package: str, build: Path, *flags: str) -> Path:
    executable = build / f'{Path(package).name}.test'
    go('test', '-c', '-vet=off', '-ldflags=-s -w', *flags, '-o', executable, package)
    return executable


def list_tests(executable: Path) -> list[str]:
    lines = subprocess.check_output([executable, '-test.list=^Test'], text=True).splitlines()
    return [line for line in lines if line.startswith('Test')]


def etcd_tests(suite: str, build: Path, root: Path) -> dict[str, Test]:
    # The tests look for these files at their places in etcd's repository.
    (root / 'tests/fixtures').symlink_to(source(ETCD) / 'fixtures')
    shutil.copy(source('go.etcd.io/etcd/v3', INTEROP) / 'etcd.conf.yml.sample', root)
    flags = [repair_proxy(build)] if suite == 'robustness' else []
    executable = compile_tests(f'{ETCD}/{suite}', build, '-tags=e2e', *flags)
    if suite == 'robustness':
        (root / 'bin/etcd').rename(root / 'bin/server')
        go('build', '-o', root / 'bin/etcd', './failpoints')
        return {name: Test(executable, name) for name in SCENARIOS}
    last_release = os.environ.get('ETCD_3_6_BIN')
    if not last_release:
        last_release = str(build / 'etcd-3.6')
        go('build', '-o', last_release, 'go.etcd.io/etcd/server/v3', module=INTEROP / 'old/v3.6')
    (root / 'bin/etcd-last-release').symlink_to(Path(last_release).resolve(strict=True))
    return {name: Test(executable, name) for name in list_tests(executable)}


def kubernetes_tests(build: Path) -> dict[str, Test]:
    copy = build / 'apiserver'
    flag = copy_module(KUBERNETES, copy)
    shutil.copy(HERE / 'testserver/server.go', copy / 'pkg/storage/etcd3/testserver/test_server.go')
    tests: dict[str, Test] = {}
    for package in KUBERNETES_PACKAGES:
        executable = compile_tests(f'{KUBERNETES}/pkg/{package}', build, flag)
        tests |= {f'{executable.stem}/{name}': Test(executable, name) for name in list_tests(executable)}
    return tests


def prepare(suite: str, programs: dict[str, Path], build: Path, root: Path) -> dict[str, Test]:
    """Compiles a suite into `build`, and returns its tests. Each test must run in a directory in `root`/tests."""
    for directory in build, root / 'bin', root / 'tests':
        directory.mkdir(parents=True, exist_ok=True)
    for name, program in programs.items():
        (root / 'bin' / name).symlink_to(program)
    return kubernetes_tests(build) if suite == 'kubernetes' else etcd_tests(suite, build, root)
