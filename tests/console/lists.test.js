// What the lists say: their scope, their age, their order, and their place after Back and a reload.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { look, visit } from './page.js';
import { Server } from './server.js';

/** @type {Server} */
let server;

const ctl = /** @param {string} command */ (command) => server.ctl(...command.split(' '));
const grant = () => ctl('lease grant 3600').split(' ')[1];

before(async () => {
  server = await Server.start();
});

after(() => server?.stop());

/** @param {string} view */
async function open(view) {
  const visited = await visit(server, view);
  visited.page.setDefaultTimeout(30_000);
  return visited;
}

test('a prefix that has found nothing does not narrow the next search', async () => {
  await server.put('/app/users/u11999', 'x');
  const { page, done } = await open('#/keys');
  await page.getByLabel('Prefix').fill('u11999');
  await page.keyboard.press('Enter');
  await page.getByText('0 keys', { exact: true }).waitFor();
  await page.getByLabel('Search by').selectOption('Name contains');
  assert.equal(await page.getByLabel('Name contains').inputValue(), 'u11999');
  await page.getByRole('button', { name: 'Search' }).click();
  await page.getByRole('link', { name: '/app/users/u11999' }).waitFor();

  await page.goto(`${server.console}/#/keys/other/?contains=u11999`);
  await page.getByText('Only keys in other/ are searched.').waitFor();
  await look(page, 'scope');
  await page.getByRole('link', { name: 'Search all keys' }).click();
  await page.getByRole('link', { name: '/app/users/u11999' }).waitFor();
  await done();
});

test('the lists of leases and users follow the cluster', async () => {
  const lease = grant();
  const { page, done } = await open('#/leases');
  const row = page.getByRole('row', { name: lease });
  const left = row.locator('[data-title="Time left"]');
  await left.filter({ hasNotText: (await left.textContent()) ?? '' }).waitFor();
  ctl(`lease revoke ${lease}`);
  await row.waitFor({ state: 'detached' });
  await page.getByRole('link', { name: 'Users' }).click();
  await page.getByRole('heading', { name: 'Users and roles' }).waitFor();
  ctl('role add newcomer');
  await page.getByText('newcomer').waitFor();
  await done();
});

test('search results say how old they are, or follow the changes', async () => {
  await server.put('found/needle-1', 'x');
  await server.put('found/needle-2', 'x');
  const { page, done } = await open('#/keys/found/');
  await page.getByLabel('Search by').selectOption('Name contains');
  await page.getByLabel('Name contains').fill('needle');
  await page.keyboard.press('Enter');
  await page.getByText('2 keys with needle').waitFor();
  await page.getByRole('button', { name: 'Watch' }).click();
  await page.getByText('Changes appear here').waitFor();
  ctl('del found/needle-1');
  await page.getByText('1 key with needle').waitFor();
  await page.getByText('Live', { exact: true }).waitFor();
  await page.getByRole('button', { name: 'Watch' }).click();
  await page.getByText(/^As of /).waitFor();
  ctl('del found/needle-2');
  await page.getByRole('button', { name: 'Refresh' }).click();
  await page.getByText('0 keys with needle').waitFor();
  await done();
});

test('a compaction is mentioned wherever it may have removed something', async () => {
  await server.put('past/deleted', 'x');
  ctl('del past/deleted');
  await server.put('past/newer', 'earlier');
  ctl('del past/newer');
  await server.put('past/older', '1');
  const { revision } = JSON.parse(ctl('put past/older 2 -w json')).header;
  ctl(`compaction --physical ${revision}`);
  await server.put('past/newer', 'x');
  const { page, done } = await open('#/key/past/deleted');
  await page.getByText(`The history up to revision ${revision} is compacted. If this key was deleted`).waitFor();
  await page.goto(`${server.console}/#/keys/past/`);
  await page.getByLabel('Deleted keys').check();
  await page.getByText(`The history up to revision ${revision} is compacted. Keys that were deleted`).waitFor();
  await page.goto(`${server.console}/#/key/past/newer`);
  await page.getByText(`The history up to revision ${revision} is compacted. If this key existed earlier`).waitFor();
  await page.goto(`${server.console}/#/key/past/older`);
  await page.getByText(`Versions that ended before revision ${revision} are compacted.`).waitFor();
  await done();
});

test('the keys of a lock are shown in their order, and the holder is marked', async () => {
  const leases = [grant(), grant(), grant()].sort().reverse();
  for (const lease of leases) {
    ctl(`put locks/job/${lease} x --lease=${lease}`);
  }
  const { page, done } = await open(`#/key/locks/job/${leases[1]}`);
  await page.getByRole('link', { name: 'Show the queue' }).click();
  const queue = page.getByRole('table', { name: 'Queue' });
  await queue.getByRole('row', { name: leases[0] }).getByText('holds the lock').waitFor();
  assert.deepEqual(await queue.locator('[data-title=Name]').allTextContents(), leases);
  await look(page, 'queue');
  await page.goto(`${server.console}/#/keys/locks/job`);
  await queue.getByRole('row', { name: leases[0] }).getByText('holds the lock').waitFor();
  await server.put('locks/jobless', 'x');
  for (const [search, sum] of Object.entries({ 'locks/job?pages=1': '4 keys', '?contains=job': '4 keys with job' })) {
    await page.goto(`${server.console}/#/keys/${search}`);
    await page.getByText(sum, { exact: true }).waitFor();
    await page.getByText(`locks/job/${leases[0]} holds the lock or leads.`).waitFor();
  }
  await look(page, 'queue-search');
  await page.getByRole('link', { name: 'Leases' }).click();
  await page.getByRole('table', { name: 'Leases' }).getByRole('row', { name: leases[1] }).getByText('waits').waitFor();
  await look(page, 'queue-leases');
  ctl(`lease revoke ${leases[0]}`);
  await page.getByRole('row', { name: leases[1] }).getByText('holds the lock').waitFor();
  await done();
});

test('a folder with a plain key is shown as a queue only on request', async () => {
  const lease = grant();
  await server.put('svc/config', 'x');
  ctl(`put svc/${lease} x --lease=${lease}`);
  const { page, done } = await open('#/keys/svc/');
  await page.getByRole('link', { name: 'config' }).waitFor();
  assert.equal(await page.getByRole('table', { name: 'Queue' }).count(), 0);
  await page.getByRole('link', { name: lease }).first().click();
  await page.getByRole('link', { name: 'Show the queue' }).click();
  await page.getByRole('row', { name: 'config' }).getByText('holds the lock').waitFor();
  await done();
});

test('Back and a reload return to the same place', async () => {
  await Promise.all(Array.from({ length: 250 }, (_, at) => server.put(`many/k${100 + at}`, 'x')));
  const { page, done } = await open('#/keys/many/');
  await page.getByRole('button', { name: 'Show more' }).click();
  await page.waitForFunction(() => document.activeElement?.textContent === 'k300');
  await page.getByRole('link', { name: 'k340' }).click();
  await page.getByRole('heading', { name: 'many/k340' }).waitFor();
  await page.goBack();
  const isScrolled = () => page.waitForFunction(() => scrollY > 5000);
  await isScrolled();
  assert.equal(await page.evaluate(() => document.activeElement?.textContent), 'k340');
  await page.reload();
  await isScrolled();
  await page.getByRole('link', { name: 'k340' }).waitFor();

  await page.getByLabel('Search by').selectOption('Name contains');
  await page.getByLabel('Name contains').fill('k34');
  await page.keyboard.press('Enter');
  await page.getByText('10 keys with k34').waitFor();
  await page.waitForFunction(() => document.activeElement?.id === 'search');
  await page.reload();
  await page.getByText('10 keys with k34').waitFor();
  await page.goBack();
  await page.getByText('250 keys', { exact: true }).waitFor();
  await done();
});

test('a change of a key leaves its history as the user has set it', async () => {
  await server.put('long', 'oldest');
  await Promise.all(Array.from({ length: 60 }, () => server.put('long', 'later')));
  const { page, done } = await open('#/key/long');
  await page.getByRole('button', { name: 'Show older' }).click();
  const oldest = page.getByRole('row', { name: 'oldest' });
  const revision = (await oldest.locator('[data-title=Revision]').textContent()) ?? '';
  await page.getByLabel('From').selectOption(revision);
  await server.put('long', 'newest');
  await page.getByRole('row', { name: 'newest' }).waitFor();
  assert.equal(await page.getByLabel('From').inputValue(), revision);
  await oldest.getByRole('button', { name: 'View' }).click();
  const value = page.locator('pre', { hasText: 'oldest' });
  await page.waitForFunction(
    (pre) => (pre?.getBoundingClientRect().bottom ?? 0) <= innerHeight,
    await value.elementHandle(),
  );
  await look(page, 'long-history');
  await page.reload();
  await Promise.all([value.waitFor(), oldest.waitFor()]);
  await done();
});

test('the busiest clients have their period and all their requests, and a refresh keeps the focus, the selection and the scrolling', async () => {
  await server.put('busy/a', 'x');
  const { page, done } = await open('#/users');
  let countedMs = 0;
  let release = () => {};
  const released = new Promise((resolve) => {
    release = () => resolve(undefined);
  });
  await page.route('**/api/top', async (route) => {
    countedMs > 0 && (await released);
    countedMs += 5000;
    const idle = {
      countedMs,
      reads: 0,
      writes: 0,
      others: 0,
      failed: 0,
      events: 0,
      bytes: 0,
      timeUs: 0,
      connections: 1,
      watchers: 0,
    };
    const counts = { others: countedMs * 0.06, failed: countedMs * 0.02, timeUs: countedMs * 2 };
    const renews = { ...idle, name: '10.0.0.1', ...counts };
    const clients = [{ ...idle, name: '10.0.0.2', watchers: 900 }, renews];
    const prefixes = [{ ...idle, name: btoa('busy/'), reads: countedMs, connections: 0 }];
    return route.fulfill({ json: { countedMs, prefixes, users: [], clients } });
  });
  await page.getByRole('link', { name: 'Overview' }).click();
  const clients = page.locator('.card', { hasText: 'Busiest clients' });
  await clients.getByText('Averages since this member started, 5 s ago').waitFor();
  await page.getByRole('table', { name: 'Busiest prefixes' }).getByRole('link').focus();
  await page.setViewportSize({ width: 730, height: 800 });
  const scrolled = await clients.getByText('10.0.0.2').evaluate((cell) => {
    getSelection()?.selectAllChildren(cell);
    cell.closest('.loads')?.scrollTo(5, 0);
    return cell.closest('.loads')?.scrollLeft;
  });
  assert.equal(scrolled, 5);
  release();
  await clients.getByText('Averages of the last 5 s').waitFor();
  assert.equal(await page.evaluate(() => document.activeElement?.textContent), 'busy/');
  assert.equal(await page.evaluate(() => String(getSelection())), '10.0.0.2');
  assert.equal(await clients.locator('.loads').evaluate((table) => table.scrollLeft), 5);
  for (const [title, cells] of Object.entries({
    Requests: ['60/s', '0/s'],
    Other: ['60/s', '0/s'],
    Failed: ['20/s', '0/s'],
    Time: ['2 ms/s', '0 ms/s'],
    Watchers: ['0', '900'],
  })) {
    assert.deepEqual(await clients.locator(`[data-title=${title}]`).allTextContents(), cells);
  }
  await look(page, 'busiest');
  await done();
});

test('the client with the most requests is first among many watchers, and a column can be sorted', async () => {
  const { page, done } = await open('#/users');
  let countedMs = 0;
  await page.route('**/api/top', (route) => {
    countedMs += 1000;
    const counts = { reads: 0, writes: 0, others: 0, failed: 0, events: 0, bytes: 0, timeUs: 0 };
    const idle = { countedMs, ...counts, connections: 1 };
    const watchers = Array.from({ length: 12 }, (_, at) => {
      return { ...idle, name: `10.0.1.${at}`, events: countedMs * (at + 1), watchers: 1 };
    });
    const writer = { ...idle, name: '10.0.0.1', writes: countedMs * 0.015, watchers: 0 };
    return route.fulfill({ json: { countedMs, prefixes: [], users: [], clients: [...watchers, writer] } });
  });
  await page.getByRole('link', { name: 'Overview' }).click();
  const clients = page.getByRole('table', { name: 'Busiest clients' });
  const first = clients.locator('[data-title=Address]').first();
  assert.equal(await first.textContent(), '10.0.0.1');
  await clients.getByRole('button', { name: 'Events' }).click();
  await first.getByText('10.0.1.11').waitFor();
  await clients.getByText('10.0.0.1').waitFor();
  await done();
});

test('the largest prefixes include one that consists of many small folders, the rest and the total', async (t) => {
  const alone = await Server.start();
  t.after(() => alone.stop());
  await Promise.all(Array.from({ length: 60 }, (_, at) => alone.put(`sessions/${at}/data`, 'x'.repeat(1000))));
  await Promise.all(Array.from({ length: 11 }, (_, at) => alone.put(`app${at}/config/a`, 'x'.repeat(2000))));
  const { page, done } = await visit(alone, '');
  const largest = page.getByRole('table', { name: 'Largest prefixes' });
  const keys = /** @param {string} name */ (name) => largest.getByRole('row', { name }).locator('[data-title=Keys]');
  assert.equal(await largest.getByRole('link').first().textContent(), 'sessions/');
  assert.equal(await keys('sessions/').textContent(), '60');
  assert.equal(await keys('Other prefixes').textContent(), '2');
  assert.equal(await keys('Total').textContent(), '71');
  await alone.put('one/more', 'x');
  await page.getByRole('button', { name: 'Refresh' }).click();
  await keys('Total').getByText('72').waitFor();
  await look(page, 'largest');
  await done();
});

test('a copied address opens the same version, folders and section in another browser', async () => {
  await server.put('a:b:old', 'former');
  const { kvs } = JSON.parse(ctl('get a:b:old -w json'));
  await server.put('a:b:old', 'line\n'.repeat(100));
  const { page, done } = await open('#/keys');
  /** @param {(other: import('./page.js').Page) => Promise<unknown>} check */
  const inAnotherBrowser = async (check) => {
    const other = await open(new URL(page.url()).hash);
    await check(other.page);
    await other.done();
  };
  /** @param {import('playwright-core').Locator} element */
  const isOnScreen = async (element) =>
    element.page().waitForFunction(
      (element) => {
        const top = element?.getBoundingClientRect().top ?? -1;
        return top >= 0 && top < innerHeight;
      },
      await element.elementHandle(),
    );
  await page.getByLabel('Separator').selectOption(':');
  for (const name of ['a:', 'b:', 'old']) {
    await page.getByRole('link', { name, exact: true }).click();
  }
  await page.getByRole('button', { name: 'View' }).last().click();
  await page.waitForURL(new RegExp(`revision=${kvs[0].mod_revision}`));
  await inAnotherBrowser(async (other) => {
    await isOnScreen(other.getByText('This is not the current version.'));
    await other.getByRole('link', { name: 'Back to a:b:' }).waitFor();
  });

  await page.getByRole('link', { name: 'Overview' }).click();
  await page.getByText('Addresses, memory and checks').click();
  await page.getByRole('table', { name: 'Busiest clients' }).waitFor();
  await page.getByRole('heading', { name: 'Cluster' }).evaluate((title) => title.scrollIntoView());
  await page.waitForURL(/section=(load|cluster)/);
  await inAnotherBrowser(async (other) => {
    await isOnScreen(other.getByRole('heading', { name: 'Cluster' }));
    await other.getByRole('table', { name: 'Addresses and checks' }).waitFor();
  });
  await done();
});

test('a lease ID has the digits that etchctl prints, and a browser is no client connection', async (t) => {
  const alone = await Server.start();
  t.after(() => alone.stop());
  const { page, done } = await visit(alone, '');
  await page.getByText('0 connections').waitFor();
  await fetch(`${alone.client}/v3/lease/grant`, { method: 'POST', body: '{"ID":255,"TTL":3600}' });
  await page.getByRole('link', { name: 'Leases' }).click();
  const id = await page.getByRole('table', { name: 'Leases' }).getByRole('link').textContent();
  assert.equal(id, alone.ctl('lease', 'list').split('\n')[1]);
  await done();
});

test('a healthy cluster with a warning is called healthy', async () => {
  const { page, done } = await open('#/users');
  const problems = [{ isEmergency: false, text: 'm3 replaced its damaged data.', advice: 'Check the disk.' }];
  const json = { healthy: true, problems, members: [{}, {}, {}], notes: [] };
  await page.route('**/api/cluster', (route) => route.fulfill({ json }));
  await page.locator('#health .well', { hasText: 'The cluster is healthy' }).getByText(problems[0].text).waitFor();
  await look(page, 'warning');
  await done();
});
