"""Tests of .ci/cache, on a made-up target directory."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

OUTSIDE = ['build/bytes/1/fingerprint/lib-bytes', 'build/bytes/1/out/libbytes-1.rlib', 'build/zstd-sys/1/out/libzstd.a']
OWN = ['build/etch/1/out/etch', 'build/xtask/1/out/xtask', 'build/etch-disk/1/out/libetch_disk-1.rlib', 'etch',
       'build/protobuf-build/1/fingerprint/lib', 'build/raft-proto/1/run/stdout', 'build/raft/1/out/libraft-1.rlib']
MODIFIED_NS = 1_700_000_000_123_456_789


class Cache(unittest.TestCase):
    def setUp(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.cache = directory / 'cache'
        self.debug = directory / 'target' / 'debug'

    def call(self, action, **variables):
        variables |= {'ETCH_CI_CACHE': self.cache, 'CARGO_TARGET_DIR': self.debug.parent}
        command = [Path(__file__).with_name('cache'), action, 'debug']
        return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True).stdout

    def build(self, names, modified_ns=MODIFIED_NS):
        for name in names:
            path = self.debug / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text('contents')
            os.utime(path, ns=(modified_ns, modified_ns))

    def save(self):
        self.build(OUTSIDE + OWN)
        self.call('save')
        shutil.rmtree(self.debug)

    def restore(self, **variables):
        self.call('restore', **variables)
        return sorted(str(path.relative_to(self.debug)) for path in self.debug.rglob('*') if path.is_file())

    def test_only_outside_crates_are_restored_with_their_times(self):
        self.save()
        self.assertEqual(self.restore(), OUTSIDE)
        self.assertEqual((self.debug / OUTSIDE[0]).stat().st_mtime_ns, MODIFIED_NS)

    def test_other_inputs_find_no_entry(self):
        self.save()
        self.assertEqual(self.restore(RUSTFLAGS='--cfg other'), [])

    def test_a_build_of_the_workspace_alone_is_not_saved_again(self):
        self.save()
        self.restore()
        self.build([*OWN, 'build/etch-client/1/out/it-1.d'], MODIFIED_NS + 1)
        self.assertEqual(self.call('save'), 'cache: debug is up to date\n')

    def test_a_new_or_rebuilt_outside_crate_replaces_the_entry(self):
        for name in 'build/bytes/2/fingerprint/lib-bytes', OUTSIDE[0]:
            self.save()
            self.restore()
            self.build([name], MODIFIED_NS + 1)
            self.call('save')
            shutil.rmtree(self.debug)
            self.restore()
            self.assertEqual((self.debug / name).stat().st_mtime_ns, MODIFIED_NS + 1)
            self.assertEqual(len(list(self.cache.iterdir())), 1)

    def test_an_empty_directory_does_not_replace_the_entry(self):
        self.save()
        self.debug.mkdir()
        self.call('save')
        self.debug.rmdir()
        self.assertEqual(self.restore(), OUTSIDE)

    def test_a_damaged_entry_is_replaced(self):
        for damage in lambda data: data.replace(b'contents', b'contentz'), lambda data: data[:2048]:
            self.save()
            [entry] = self.cache.iterdir()
            entry.write_bytes(damage(entry.read_bytes()))
            self.assertEqual(self.restore(), [])
        self.save()
        self.assertEqual(self.restore(), OUTSIDE)

    def test_a_cache_that_cannot_be_written_is_no_error(self):
        self.cache.write_text('not a directory')
        self.save()
        self.assertEqual(self.restore(), [])
