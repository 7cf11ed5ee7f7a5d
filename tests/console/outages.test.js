// What the console shows while members are down or short of resources, and what becomes of a change meanwhile.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { logIn, look, visit } from './page.js';
import { Server } from './server.js';

/** @type {Server[]} */
let members = [];

before(async () => {
  members = await Server.cluster(() => ['--bcrypt-cost=4']);
});

after(() => Promise.all(members.map((member) => member.stop())));

/** @param {Server} server @param {string} view */
async function open(server, view) {
  const visited = await visit(server, view);
  visited.page.setDefaultTimeout(60_000);
  return visited;
}

test('nothing passes for current while the member is down, and every page recovers by itself', async () => {
  const [first, ...others] = members;
  const { page, done } = await open(first, '#/users');
  const [overview, list] = await Promise.all([open(first, ''), open(first, '#/keys/?watch=true')]);
  const live = list.page.getByText('Live', { exact: true });
  const health = page.locator('#health');
  await Promise.all([health.locator('.well').waitFor(), live.waitFor()]);
  const busiest = overview.page.locator('.card', { hasText: 'Busiest clients' });
  await busiest.getByRole('table').or(busiest.getByText('There are none')).waitFor();

  // The click comes before the next poll can notice the stop.
  await first.kill();
  await page.evaluate(() => location.assign('#/leases'));
  await health.getByText('This member does not answer').waitFor();
  for (const title of ['Members', 'Busiest clients']) {
    const card = overview.page.locator('.card', { hasText: title });
    await card.getByText(/^As of .* The server does not answer/).waitFor();
  }
  await list.page.getByText(/^As of .* The server does not answer/).waitFor();
  assert.equal(await live.count(), 0);
  await look(overview.page, 'old');
  await overview.done();

  // Without the others, the member starts but has no leader.
  await Promise.all(others.map((member) => member.kill()));
  const started = first.run();
  await health.getByText('db2 and db3 are down').waitFor();
  const waiting = await open(first, '#/leases');
  await waiting.page.locator('main').getByRole('alert').waitFor();
  await look(waiting.page, 'waiting');
  await Promise.all([started, ...others.map((member) => member.run())]);
  for (const opened of [page, waiting.page]) {
    await opened.getByText('0 leases').waitFor();
    await opened.locator('#health .well').waitFor();
  }
  await live.waitFor();
  await Promise.all([done(), list.done(), waiting.done()]);
});

test('a save during which the leader is lost keeps its text, and is made once', async () => {
  const [first, ...others] = members;
  for (const command of ['put note old', 'user add root:r', 'auth enable']) {
    first.ctl('--command-timeout=30s', ...command.split(' '));
  }
  const { page, done } = await open(first, '#/key/note');
  await logIn(page, 'root', 'r');
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.locator('textarea').fill('mine');
  const signalOthers = /** @param {NodeJS.Signals} signal */ (signal) => others.map((member) => member.signal(signal));
  signalOthers('SIGSTOP');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText('It may have been made, or may still be made.').waitFor();
  await page.getByText(/^As of .* Without a leader/).waitFor();
  assert.equal(await page.locator('textarea').inputValue(), 'mine');
  await look(page, 'save-without-leader');

  signalOthers('SIGCONT');
  await page.getByText('Live', { exact: true }).waitFor();
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('button', { name: 'Edit' }).waitFor();
  const [kv] = JSON.parse(first.ctl('--user=root:r', '--command-timeout=30s', 'get', 'note', '-w', 'json')).kvs;
  assert.deepEqual([atob(kv.value), kv.version], ['mine', 2]);
  await done();
});

test('a shortage of space or memory is shown with its advice, until it has ended', async (t) => {
  const [full, small] = await Promise.all([
    Server.start(['--quota-backend-bytes=4000000']),
    Server.start(['--memory-limit=1000000']),
  ]);
  t.after(() => Promise.all([full.stop(), small.stop()]));
  const { page, done } = await open(full, '');
  const health = page.locator('#health');
  await full.put('a', 'x'.repeat(1_100_000));
  await full.put('a', 'y'.repeat(1_100_000));
  await full.put('a', 'z'.repeat(1_100_000));
  await health.locator('.well', { hasText: 'The database uses over 80 % of the space quota' }).waitFor();
  await health.locator('code', { hasText: 'etchctl usage' }).waitFor();
  await page.locator('.used.high').waitFor();
  await look(page, 'quota');
  const { revision } = JSON.parse(full.ctl('put', 'a', 'small', '-w', 'json')).header;
  full.ctl('compaction', '--physical', String(revision));
  await health.getByText('space quota').waitFor({ state: 'detached' });
  await done();

  const other = await open(small, '#/users');
  await other.page.locator('#health', { hasText: /90 % of its memory limit.*Give the member more memory/ }).waitFor();
  await other.done();
});
