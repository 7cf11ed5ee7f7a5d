// The console of a cluster of three, with values that a real kube-apiserver has stored: `TestKubernetesValues` in
// tests/interop writes kubernetes.jsonl. The tests build on each other, and end without a leader.

import assert from 'node:assert/strict';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { logIn, look, visit } from './page.js';
import { Server } from './server.js';

const POD = '/registry/pods/default/web';
const SECRET = '/registry/secrets/default/web';
/** `hunter2`, as it is stored and in base64. */
const PASSWORD = /hunter2|aHVudGVyMg/;
const ROOT = '--user=root:r';

const archive = mkdtempSync(join(tmpdir(), 'etch-console-'));
/** @type {Server[]} */
let members = [];
/** @type {Server} */
let first;

before(async () => {
  const flags = ['--bcrypt-cost=4', '--memory-limit=4000000000'];
  flags.push(`--archive-url=file://${archive}`, '--archive-unencrypted');
  members = await Server.cluster((name) => [
    ...flags,
    ...(name === 'db1' ? ['--warning-unary-request-duration=1ms'] : []),
  ]);
  [first] = members;
  for (const line of readFileSync(join(import.meta.dirname, 'kubernetes.jsonl'), 'utf8')
    .trim()
    .split('\n')) {
    for (const { key, value } of JSON.parse(line).reverse()) {
      await first.put(Buffer.from(key, 'base64'), Buffer.from(value, 'base64'));
    }
  }
});

after(async () => {
  await Promise.all(members.map((member) => member.stop()));
  rmSync(archive, { recursive: true, force: true });
});

/**
 * A page of the first member, with time for a busy cluster.
 * @param {string} view
 */
async function open(view) {
  const visited = await visit(first, view, { permissions: ['clipboard-read', 'clipboard-write'] });
  visited.page.setDefaultTimeout(60_000);
  return visited;
}

test('objects of Kubernetes have their fields, and Secrets are hidden until asked for', async () => {
  const { page, done } = await open(`#/key/${POD}`);
  const value = page.getByLabel('Value', { exact: true });
  await page.getByRole('heading', { name: 'Pod default/web stored as protobuf' }).waitFor();
  await value.getByText('containerPort: 80').waitFor();
  assert.doesNotMatch((await value.textContent()) ?? '', /managedFields/);
  await page.getByRole('button', { name: 'With managedFields' }).click();
  await value.getByText('managedFields:').waitFor();
  await page.getByRole('button', { name: 'Compare' }).click();
  await page.getByRole('insertion').getByText('tier: front').waitFor();
  await look(page, 'pod');
  await page.getByRole('button', { name: 'Copy' }).click();
  await page.getByText('Copied.').waitFor();
  assert.match(await page.evaluate(() => navigator.clipboard.readText()), /^apiVersion: v1\nkind: Pod\n/);
  const [file] = await Promise.all([
    page.waitForEvent('download'),
    page.getByRole('button', { name: 'Download' }).click(),
  ]);
  const stored = JSON.parse(first.ctl('get', POD, '-w', 'json')).kvs[0].value;
  assert.equal(readFileSync(await file.path(), 'base64'), stored);

  await page.goto(`${first.console}/#/keys//registry/pods/default/`);
  await page.getByRole('row', { name: 'web (Pod)' }).waitFor();
  await page.goto(`${first.console}/#/keys//registry/secrets/default/`);
  await page.getByRole('row', { name: 'web (hidden)' }).waitFor();
  await page.goto(`${first.console}/#/key/${SECRET}`);
  await value.getByText('password: (hidden)').waitFor();
  assert.doesNotMatch((await page.getByRole('main').textContent()) ?? '', PASSWORD);
  assert.equal(await page.getByRole('button', { name: /Hex|Text|Download/ }).count(), 0);
  await page.getByRole('button', { name: 'Show the secret' }).click();
  await value.getByText(PASSWORD).waitFor();

  await page.goto(`${first.console}/#/key//registry/shop.test/carts/default/web`);
  await page.getByRole('heading', { name: 'Cart default/web stored as CBOR' }).waitFor();
  await page.goto(`${first.console}/#/key//registry/podtemplates/default/web`);
  await page.getByText('has encrypted this value with aescbc').waitFor();
  await look(page, 'encrypted');
  await first.put('cut', Buffer.from(stored, 'base64').subarray(0, 500));
  await page.goto(`${first.console}/#/key/cut`);
  await value.getByText('00000000  6b 38 73 00').waitFor();
  await done();
});

test('a watch shows values and differences, but no Secret', async () => {
  const { page, done } = await open('#/keys');
  await page.getByRole('button', { name: 'Watch' }).click();
  await page.getByText('Changes appear here').waitFor();
  // The watch begins after the list that is read now.
  const changes = page.getByRole('table', { name: 'Changes' });
  for (const end = Date.now() + 60_000; !(await changes.isVisible()) && Date.now() < end;) {
    await first.put('mode', 'slow');
  }
  await first.put('json-secret', '{"apiVersion":"v1","kind":"Secret","data":{"password":"aHVudGVyMg=="}}');
  await first.put('mode', 'fast');
  await changes.getByRole('button', { name: 'fast' }).waitFor();
  assert.doesNotMatch((await changes.textContent()) ?? '', PASSWORD);
  await look(page, 'watch');
  await changes.getByRole('button', { name: 'fast' }).click();
  await page.getByRole('deletion').getByText('slow').waitFor();
  await done();
});

test('a watch continues after a stopping member has ended its stream', async () => {
  const { page, done } = await open('#/keys');
  const body = '{"error":{"code":14,"message":"etcdserver: server stopped"}}\n';
  await page.route('**/v3/watch', (route) => route.fulfill({ body }), { times: 1 });
  const ended = page.waitForResponse('**/v3/watch');
  await page.getByRole('button', { name: 'Watch' }).click();
  await ended;
  await first.put('mode', 'resumed');
  await page.getByRole('table', { name: 'Changes' }).getByRole('button', { name: 'resumed' }).waitFor();
  await done();
});

test('keys are found by a part of their name, among more than one request looks at', async (t) => {
  const alone = await Server.start(['--max-txn-ops=1000']);
  t.after(() => alone.stop());
  const lease = alone.ctl('lease', 'grant', '3600').split(' ')[1];
  const id = BigInt.asIntN(64, BigInt(`0x${lease}`)).toString();
  for (let start = 0; start < 150_000; start += 1000) {
    const name = /** @param {number} at */ (at) => btoa(`job:${String(start + at).padStart(6, '0')}`);
    const success = Array.from({ length: 1000 }, (_, at) => ({ request_put: { key: name(at), lease: id } }));
    const answer = await fetch(`${alone.client}/v3/kv/txn`, { method: 'POST', body: JSON.stringify({ success }) });
    assert.ok(answer.ok, await answer.text());
  }
  const body = JSON.stringify({ part: btoa('149999') });
  const { keys, next } = await (await fetch(`${alone.console}/api/search`, { method: 'POST', body })).json();
  assert.ok(keys.length === 0 && next, 'one request is bounded');

  const { page, done } = await visit(alone, '#/keys');
  page.setDefaultTimeout(60_000);
  await page.getByLabel('Separator').selectOption(':');
  await page.getByRole('row', { name: /^job: 150,000 [\d.]+ MB/ }).waitFor();
  await page.getByLabel('Search by').selectOption('Name contains');
  await page.getByLabel('Name contains').fill('14999');
  await page.keyboard.press('Enter');
  await page.getByText('12 keys with 14999', { exact: true }).waitFor();
  await look(page, 'search');

  await page.goto(`${alone.console}/#/leases/${lease}`);
  await page.getByRole('button', { name: 'and 149800 more' }).click();
  await page.getByRole('button', { name: 'and 149600 more' }).waitFor();
  assert.equal(await page.getByRole('link', { name: /^job:/ }).count(), 400);
  await done();
});

test('a deleted key shows its last value, and a user who may write puts it back', async () => {
  for (const command of [
    'put shop/price 10',
    'put shop/price 12',
    'del shop/price',
    'user add root:r',
    'role add shop',
    'role grant-permission shop readwrite shop/ --prefix',
    'user add ann:a',
    'user grant-role ann shop',
    'auth enable',
  ]) {
    first.ctl(...command.split(' '));
  }
  const { page, done } = await open('#/key/shop/price');
  await logIn(page, 'ann', 'a');
  await page.getByText('There is no such key').waitFor();
  await page.getByLabel('Value', { exact: true }).getByText('12').waitFor();
  await look(page, 'deleted');
  await page.getByRole('button', { name: 'View' }).last().click();
  await page.getByLabel('Value', { exact: true }).getByText('10').waitFor();
  await page.getByRole('button', { name: 'Put back' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Put back' }).click();
  await page.getByRole('button', { name: 'Edit' }).waitFor();
  assert.equal(first.ctl(ROOT, 'get', 'shop/price', '--print-value-only'), '10\n');

  const { header } = JSON.parse(first.ctl(ROOT, 'put', 'other', 'x', '-w', 'json'));
  await page.getByRole('button', { name: 'View' }).nth(2).waitFor();
  first.ctl(ROOT, 'compaction', '--physical', String(header.revision));
  await page.getByRole('button', { name: 'View' }).nth(1).waitFor({ state: 'detached' });
  await page.getByText('If this key existed earlier, those versions are gone.').waitFor();
  await page.goto(`${first.console}/#/key/shop/price?revision=2`);
  await page.getByText('The version of revision 2 is compacted').waitFor();

  const authorization = (await page.evaluate(() => sessionStorage.getItem('token'))) ?? '';
  for (const [route, request] of Object.entries({
    versions: { key: btoa(SECRET) },
    previews: { keys: [btoa(POD)], revisions: [2] },
    search: { part: btoa('web') },
    sizes: { names: [[btoa('/registry/'), true]] },
  })) {
    const options = { method: 'POST', body: JSON.stringify(request) };
    assert.equal(
      (await fetch(`${first.console}/api/${route}`, { ...options, headers: { authorization } })).status,
      403,
    );
    assert.equal((await fetch(`${first.console}/api/${route}`, options)).status, 400, 'without a login');
  }
  assert.equal((await (await fetch(`${first.console}/api/cluster`, { headers: { authorization } })).json()).slow, null);
  await done();
});

test('a deleted key is put back with its lease, and not after that lease has ended', async () => {
  const lease = first.ctl(ROOT, 'lease', 'grant', '3600').split(' ')[1];
  first.ctl(ROOT, 'put', 'shop/leader', 'a', '--lease', lease);
  first.ctl(ROOT, 'del', 'shop/leader');
  const { page, done } = await open('#/key/shop/leader');
  await logIn(page, 'ann', 'a');
  const putBack = async () => {
    await page.getByText('There is no such key').waitFor();
    await page.getByRole('button', { name: 'Put back' }).click();
    await page.getByRole('dialog').getByRole('button', { name: 'Put back' }).click();
  };
  await putBack();
  await page.getByRole('button', { name: 'Edit' }).waitFor();
  assert.match(first.ctl(ROOT, 'lease', 'timetolive', '--keys', lease), /shop\/leader/);

  await page.getByRole('button', { name: 'View' }).nth(1).waitFor();
  first.ctl(ROOT, 'lease', 'revoke', lease);
  await putBack();
  await page.getByText('its lease has ended').waitFor();
  assert.equal(first.ctl(ROOT, 'get', 'shop/leader'), '');
  await done();
});

test('all is well only while the member answers', async (t) => {
  const alone = await Server.start();
  t.after(() => alone.stop());
  const { page, done } = await visit(alone, '#/users');
  page.setDefaultTimeout(60_000);
  await page.locator('#health .well').waitFor();
  alone.signal('SIGSTOP');
  await page.locator('#health').getByText('is old').waitFor();
  alone.signal('SIGCONT');
  await page.locator('#health .well').waitFor();
  await done();
});

test('the overview shows all members, one that is down, a restart, and a lost leader', async () => {
  const { page, done } = await open('');
  await logIn(page, 'root', 'r');
  const health = page.locator('#health');
  const row = /** @param {string} name */ (name) =>
    page.getByRole('table', { name: 'Members' }).getByRole('row').filter({ hasText: name });
  const events = page.getByRole('table', { name: 'Events' });
  await health.getByText('All is well: 3 members').waitFor();
  await row('db3')
    .getByText(/^etch \d/)
    .waitFor();
  const more = page.getByText('Addresses, memory and checks');
  const details = page.getByRole('table', { name: 'Addresses and checks' }).getByRole('row', { name: 'db3' });
  await more.click();
  await details.getByText('of 4 GB').waitFor();
  for (const title of ['Scrubbed', 'Compared']) {
    await details.locator(`[data-title=${title}]`).getByText(/\d:\d/).waitFor();
  }
  await look(page, 'member-details');
  await more.click();
  await row('db3').getByText(/\d\/s/).waitFor();
  await page
    .getByRole('table', { name: 'Slow requests' })
    .getByText(/^\w+ from 127/)
    .first()
    .waitFor();
  await page.getByText(/^passed, /).waitFor();
  await look(page, 'cluster');
  assert.deepEqual((await page.locator('[data-title=Role]').allTextContents()).sort(), ['Leader', 'Voter', 'Voter']);
  await page.getByRole('heading', { name: 'Load on db1' }).waitFor();
  assert.ok(await events.evaluate((table) => table.getBoundingClientRect().top < innerHeight), 'on the first screen');

  const isLeader = (await row('db3').textContent())?.includes('Leader');
  const [name, behind, other] = isLeader ? ['db2', members[1], members[2]] : ['db3', members[2], members[1]];
  behind.signal('SIGSTOP');
  first.ctl(ROOT, '--command-timeout=30s', 'put', 'missed', 'x');
  await health.getByText(`${name} is down. The cluster works, but cannot lose another member.`).waitFor();
  await row(name).locator('[data-title=State]').getByText('Down').waitFor();
  assert.equal(await row(name).locator('[data-title=Lag]').textContent(), '–');
  await look(page, 'down');
  await behind.kill();
  await behind.run();
  await events.getByText(`${name} has restarted.`).waitFor();
  await health.getByText('All is well').waitFor();

  await Promise.all([behind.kill(), other.kill()]);
  await events.getByText('The leader was lost.').first().waitFor();
  await page.getByRole('link', { name: 'Keys', exact: true }).click();
  await health.getByText(/^db2 and db3 are down\. There is no leader/).waitFor();
  assert.match(await health.locator('.emergency').innerText(), /Start or reconnect the others/);
  await look(page, 'no-leader');
  await page.getByRole('button', { name: 'Log out' }).click();
  await page.locator('.login .emergency').getByText('There is no leader').waitFor();
  await look(page, 'login');
  await done();
});
