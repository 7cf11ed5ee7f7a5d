"""Tests of .ci/nightly and of the step runner, in a made-up checkout in which cargo and xtask are shell scripts."""

import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent
TOOLS = ['npm', 'chromium', 'promtool', 'ip', 'nft', 'busybox', 'script', 'etcd-3.4', 'etcdctl-3.4', 'rustc', 'cc', 'go']
STAND_INS = {
    'cargo': '''echo "cargo $* in ${PWD##*/}" >>"$HOME/calls"
        [ "$1" = build ] || exit 0
        [ -z "$BUILD_FAILS" ] && install -D /bin/true target/release/etch && install -Dt target/debug ~/bin/xtask''',
    # `xtask interop --etch PATH PATTERN`: each test that the pattern names passes, unless it is RENAMED.
    'xtask': r'''for name in $(echo "${4:-TestOther}" | tr '^(|)$' ' '); do
          [ "$name" = "$RENAMED" ] || echo '{"Time":"","Action":"pass","Test":"'$name'"}'
        done''',
    'git': '[ "$1" != archive ] || tar -c -T /dev/null',
}


def write_script(path, text=''):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'#!/bin/sh\n{text}\n')
    path.chmod(0o755)


class Nightly(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = self.home / 'checkout'
        shutil.copytree(CI, self.root / '.ci')
        write_script(self.root / '.ci/setup')
        for name, text in (dict.fromkeys(TOOLS, '') | STAND_INS).items():
            write_script(self.home / 'bin' / name, text)
        (self.home / 'bin/python3').symlink_to(sys.executable)

    def nightly(self, *parts, **variables):
        """Returns the exit status and the output."""
        variables |= {'HOME': self.home, 'PATH': f'{self.home}/bin:/usr/bin:/bin'}
        ran = subprocess.run([self.root / '.ci/nightly', *parts], env=variables, text=True, check=False,
                             stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        return ran.returncode, ran.stdout

    def builds(self, directory):
        return (self.home / 'calls').read_text().count(f'--release --bin etch in {directory}\n')

    def test_each_part_is_a_job_of_the_workflow(self):
        status, output = self.nightly('unknown')
        workflow = (CI.parent / '.github/workflows/nightly.yaml').read_text()
        self.assertEqual(status, 2)
        self.assertEqual(output.split('are: ')[1].split(), re.search(r'part: \[(.*)\]', workflow)[1].split(', '))

    def test_parts_share_their_builds_and_later_runs_reuse_the_released_program(self):
        status, output = self.nightly('comparisons', 'arrangements')
        self.assertEqual((status, output.splitlines()[-1]), (0, 'functions: 3 passed, 0 failed'), output)
        shutil.rmtree(self.root / 'target')
        self.assertEqual(self.nightly('comparisons')[0], 0)
        self.assertEqual((self.builds('checkout'), self.builds('released-source')), (2, 1))

    def test_a_missing_tool_a_renamed_test_and_a_failed_build_fail_the_part(self):
        for variables, step in [({'CHROMIUM_BIN': 'missing'}, 'tools'), ({'RENAMED': 'TestCarried'}, 'carried'),
                                ({'BUILD_FAILS': '1'}, 'build-release')]:
            status, output = self.nightly('arrangements', **variables)
            self.assertEqual(status, 1, output)
            self.assertIn(f'failed steps: {step}\n', output)

    def test_only_the_selected_steps_run_and_each_must_exist(self):
        status, output = self.nightly(ETCH_CI_STEPS='build-xtask carried')
        steps = re.findall(r'^== (\S+)$', output, re.MULTILINE)
        self.assertEqual((status, steps), (0, ['build-xtask', 'carried']), output)
        self.assertEqual(self.nightly('embedding', ETCH_CI_STEPS='carried')[0], 1)
