// A login on a console whose member demands client certificates, as in the manual's secure cluster.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { test } from 'node:test';
import { logIn, newContext, visit } from './page.js';
import { Server } from './server.js';

test('with TLS, the browser needs a certificate and the user a password', async (t) => {
  const dir = mkdtempSync(join(tmpdir(), 'etch-console-'));
  t.after(() => rmSync(dir, { recursive: true }));
  execFileSync(process.env.ETCH_BIN ?? '', ['certs', 'create', 'm1=https://127.0.0.1:2380'], { cwd: dir });
  const file = /** @param {string} name */ (name) => join(dir, 'certs', name);
  const own = [`--cert-file=${file('m1/member.crt')}`, `--key-file=${file('m1/member.key')}`];
  const server = await Server.start([...own, `--trusted-ca-file=${file('ca.crt')}`, '--client-cert-auth'], 'https');
  t.after(() => server.stop());
  for (const command of ['put greeting hello', 'user add root:r', 'auth enable']) {
    server.ctl(...command.split(' '));
  }

  const stranger = await newContext();
  await assert.rejects((await stranger.newPage()).goto(server.console), /net::ERR_/);
  await stranger.close();

  const certificate = { origin: server.console, certPath: file('root/user.crt'), keyPath: file('root/user.key') };
  const { page, done } = await visit(server, '#/key/greeting', { clientCertificates: [certificate] });
  page.setDefaultTimeout(30_000);
  await logIn(page, 'root', 'r');
  const value = page.getByLabel('Value', { exact: true });
  await value.getByText('hello').waitFor();
  server.ctl('--user=root:r', 'put', 'greeting', 'watched');
  await value.getByText('watched').waitFor();
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.locator('textarea').fill('saved');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('button', { name: 'Edit' }).waitFor();
  assert.equal(server.ctl('--user=root:r', 'get', 'greeting', '--print-value-only'), 'saved\n');
  await done();
});
