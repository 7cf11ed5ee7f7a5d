// The console as its users have it: the program's own page in Chromium, with a mouse, a keyboard and a phone.

import assert from 'node:assert/strict';
import { request } from 'node:http';
import { after, before, test } from 'node:test';
import { logIn, look, newContext, visit } from './page.js';
import { Server } from './server.js';

const MARKUP = '<img src=x onerror=alert(1)>';

/** @type {Server} */
let open;
/** @type {Server} */
let closed;

before(async () => {
  [open, closed] = await Promise.all([
    Server.start(['--name=db1']),
    Server.start(['--name=db2', '--auto-tls'], 'https'),
  ]);
  for (let number = 0; number < 450; number++) {
    await open.put(`/registry/${number < 400 ? 'events' : 'pods'}/ns/${number}`, `{"number":${number}}`);
  }
  await open.put('greeting', 'hello');
  await open.put(MARKUP, `<script>alert(1)</script>${MARKUP}`);
  await open.put(Uint8Array.of(0, 255), Uint8Array.of(1, 2, 254));
  const lease = open.ctl('lease', 'grant', '3600').split(' ')[1];
  open.ctl('put', 'locks/a', 'x', `--lease=${lease}`);

  closed.ctl('put', 'shop/cart', 'apples');
  closed.ctl('put', 'secret', 'x');
  for (const command of [
    'user add root:r',
    'user grant-role root root',
    'role add shop',
    'role grant-permission shop readwrite shop/ --prefix',
    'user add ann:a',
    'user grant-role ann shop',
    'auth enable',
  ]) {
    closed.ctl(...command.split(' '));
  }
});

after(async () => {
  await Promise.all([open?.stop(), closed?.stop()]);
});

test('the views show what the store has, and markup as text', async () => {
  const { page, done } = await visit(open, '');
  await page.getByRole('table', { name: 'Members' }).getByText('Leader').waitFor();
  await page.getByText('db1').first().waitFor();
  const largest = page.getByRole('table', { name: 'Largest prefixes' });
  await largest.getByRole('row', { name: '/registry/events/' }).getByText('400').waitFor();
  await page.getByRole('table', { name: 'Busiest prefixes' }).getByText('/registry/pods/').waitFor();
  await page.getByRole('table', { name: 'Busiest clients' }).getByText('127.0.0.1').waitFor();

  await page.getByRole('link', { name: 'Keys', exact: true }).click();
  const keys = page.getByRole('table', { name: 'Keys' });
  await keys.waitFor();
  assert.deepEqual(await keys.getByRole('link').allTextContents(), [
    '\\x00\\xff',
    '/registry/',
    MARKUP,
    'greeting',
    'locks/',
  ]);
  await keys.getByRole('link', { name: '/registry/' }).click();
  // More keys than one request brings.
  await keys.getByRole('row', { name: 'events/ 400' }).waitFor();
  await keys.getByRole('row', { name: 'pods/ 50' }).waitFor();
  await page.goBack();

  await keys.getByRole('link', { name: MARKUP }).click();
  const value = page.getByLabel('Value', { exact: true });
  await value.getByText(`<script>alert(1)</script>${MARKUP}`).waitFor();
  await page.goBack();
  await keys.getByRole('link', { name: '\\x00\\xff' }).click();
  await value.getByText('00000000  01 02 fe').waitFor();

  await open.put('large', `a${'ü'.repeat(40_000)}`);
  await page.goto(`${open.console}/#/key/large`);
  await page.getByText('The first 65.5 kB of 80 kB').waitFor();
  assert.match((await value.textContent()) ?? '', /^aü+$/);
  await page.getByRole('button', { name: 'Show all' }).click();
  assert.equal((await value.textContent())?.length, 40_001);
  // JSON keeps what JavaScript would write in another way.
  await open.put('large', '{"id":9007199254740993,"price":1.0,"html":"\\u003cb"}');
  await value.getByText('{ "id": 9007199254740993, "price": 1.0, "html": "\\u003cb" }').waitFor();
  open.ctl('del', 'large');

  await page.getByRole('link', { name: 'Leases' }).click();
  await page.getByRole('link', { name: 'locks/a' }).click();
  await page.getByRole('heading', { name: 'locks/a' }).waitFor();
  await page.getByRole('link', { name: 'Users' }).click();
  await page.getByText('Authentication is off: every client').waitFor();
  await done();
});

test('a restored store shows its number of keys, and its revision in one line on a phone', async (t) => {
  const alone = await Server.start();
  t.after(() => alone.stop());
  await alone.put('a', 'x');
  await alone.restore('--bump-revision=6000000000000', '--mark-compacted');
  const { page, done } = await visit(alone, '', { viewport: { width: 390, height: 800 } });
  const fact = /** @param {string} hasText */ (hasText) => page.locator('.facts .card', { hasText }).locator('dd');
  assert.equal(await fact('Keys').evaluate((value) => value.firstChild?.textContent), '1');
  const lines = await fact('Revision').evaluate((value) => {
    const number = new Range();
    number.selectNode(value.childNodes[0]);
    return number.getClientRects().length;
  });
  assert.equal(lines, 1);
  const revision = await fact('Revision').evaluate((value) => value.firstChild?.textContent);
  assert.equal(alone.ctl('get', 'a', `--rev=${revision}`, '--print-value-only'), 'x\n');
  const largest = page.getByRole('table', { name: 'Largest prefixes' });
  assert.equal(await largest.getByRole('row', { name: 'Total' }).locator('[data-title=Keys]').textContent(), '1');
  await look(page, 'restored');
  await done();
});

test('a banner shows commands as code', async () => {
  const { page, done } = await visit(open, '#/users');
  const problems = [{ isEmergency: true, text: 'No `leader`.', advice: `Run \`${MARKUP}\`.` }];
  await page.route('**/api/cluster', (route) => route.fulfill({ json: { problems, members: [], notes: [] } }));
  const banner = page.locator('#health .emergency');
  assert.equal(await banner.textContent(), `No leader. Run ${MARKUP}.`);
  assert.deepEqual(await banner.locator('code').allTextContents(), ['leader', MARKUP]);
  await done();
});

test('a banner shows a refusal of several paragraphs as one', async () => {
  const { page, done } = await visit(open, '#/users');
  await page.route('**/api/cluster', (route) => route.fulfill({ status: 503, body: 'Not available.\n\nThe reason.' }));
  await page.locator('#health .emergency').getByText('Not available. The reason.').waitFor();
  await done();
});

test('hidden characters in names are escaped', async () => {
  open.ctl('user', 'add', 'ann\u202e:a');
  open.ctl('role', 'add', 'shop\u202e');
  open.ctl('user', 'grant-role', 'ann\u202e', 'shop\u202e');
  const { page, done } = await visit(open, '#/users');
  await page.getByText('ann\\xe2\\x80\\xae').waitFor();
  assert.doesNotMatch((await page.getByRole('main').textContent()) ?? '', /\u202e/);
  await done();
});

test('the login page says that there is no leader, and which members are not reached', async () => {
  const alone = await Server.start(['--strict-reconfig-check=false', '--bcrypt-cost=4']);
  try {
    alone.ctl('user', 'add', 'root:r');
    alone.ctl('auth', 'enable');
    const { page, done } = await visit(alone, '');
    await page.getByLabel('Password').waitFor();
    // A second voter that never starts costs the quorum.
    const added = alone.ctl('--user=root:r', 'member', 'add', 'db2', '--peer-urls=unix://absent:1');
    const id = added.split(/ +/)[1];
    page.setDefaultTimeout(60_000);
    await page.getByText(new RegExp(`^There is no leader.* IDs ${id}\\.$`)).waitFor();
    await done();
  } finally {
    await alone.stop();
  }
});

test('a long prefix does not fill the overview', async () => {
  const prefix = `${'L'.repeat(5000)}/`;
  await open.put(`${prefix}a`, 'x');
  const { page, done } = await visit(open, '');
  const link = page.getByRole('table', { name: 'Largest prefixes' }).getByRole('link', { name: /^L+…L+\/$/ });
  assert.equal(await link.getAttribute('title'), prefix);
  open.ctl('del', `${prefix}a`);
  await done();
});

test('changes appear in a folder and in a key while one watches', async () => {
  const { page, done } = await visit(open, '#/keys/live/');
  await page.getByRole('button', { name: 'Watch' }).click();
  await page.getByText('Changes appear here').waitFor();
  await open.put('live/a', '1');
  await page.getByRole('table', { name: 'Changes' }).getByRole('row', { name: 'live/a created' }).waitFor();
  await page.getByRole('table', { name: 'Keys' }).getByRole('link', { name: 'a' }).click();
  const value = page.getByLabel('Value', { exact: true });
  await value.getByText('1').waitFor();
  await open.put('live/a', '2');
  await value.getByText('2').waitFor();
  open.ctl('del', 'live/a');
  await page.getByText('There is no such key').waitFor();
  await done();
});

test('a keyboard is enough', async () => {
  const { page, done } = await visit(open, '');
  const focused = () => page.evaluate(() => document.activeElement?.textContent);
  const press = async (/** @type {string[]} */ ...keys) => {
    for (const key of keys) {
      await page.keyboard.press(key);
    }
  };
  await page.getByRole('table', { name: 'Members' }).waitFor();
  await press('Tab');
  assert.equal(await focused(), 'Skip to the content');
  await press('Tab', 'Tab', 'Tab');
  assert.equal(await focused(), 'Keys');
  await press('Enter');
  await page.getByRole('link', { name: 'greeting' }).waitFor();
  await press('Tab', '/');
  assert.equal(
    await page.evaluate(() => document.activeElement?.textContent),
    'Leases',
    'only where nothing has the focus',
  );
  await page.getByLabel('Prefix').focus();
  await page.keyboard.type('/registry/pods/');
  await press('Enter');
  await page.getByRole('row', { name: 'ns/ 50' }).waitFor();
  await page.getByRole('link', { name: 'ns/' }).focus();
  await press('Enter');
  await page.getByRole('link', { name: '401' }).waitFor();
  await press('ArrowDown', 'ArrowDown');
  assert.equal(await focused(), '401');
  await press('Enter');
  await page.getByRole('heading', { name: '/registry/pods/ns/401' }).waitFor();
  await done();
});

test('without authentication nothing can be changed', async () => {
  const { page, done } = await visit(open, '#/key/greeting');
  await page.getByText('read only').waitFor();
  await page.getByLabel('Value', { exact: true }).waitFor();
  assert.equal(await page.getByRole('button', { name: /Edit|Delete/ }).count(), 0);
  await done();
  const put = { request_put: { key: 'Z3JlZXRpbmc=', value: 'eA==' } };
  for (const [call, body] of Object.entries({
    'kv/txn': { success: [put] },
    'kv/put': put.request_put,
    'lease/revoke': { ID: 1 },
    'auth/enable': {},
    'maintenance/defragment': {},
  })) {
    const answer = await fetch(`${open.console}/v3/${call}`, { method: 'POST', body: JSON.stringify(body) });
    assert.equal(answer.status, 403, call);
  }
  assert.equal(open.ctl('get', 'greeting', '--print-value-only'), 'hello\n');
});

test('only the own page may ask, under an own name, and it may load nothing else', async () => {
  const ask = (/** @type {string} */ path, /** @type {Record<string, string>} */ headers) =>
    new Promise((resolve, reject) => {
      const sent = request(open.console + path, { headers }, (answer) => resolve(answer.resume()));
      sent.on('error', reject).end();
    });
  const host = new URL(open.console).host;
  for (const [headers, status] of /** @type {[Record<string, string>, number][]} */ ([
    [{}, 200],
    [{ host: `localhost:${host.split(':')[1]}` }, 200],
    [{ host: 'evil.example' }, 421],
    [{ origin: `http://${host}` }, 200],
    [{ origin: 'http://evil.example' }, 403],
  ])) {
    for (const path of ['/', '/api/overview', '/main.js']) {
      const answer = await ask(path, headers);
      assert.equal(answer.statusCode, status, `${path} ${JSON.stringify(headers)}`);
      assert.match(answer.headers['content-security-policy'], /^default-src 'none'; script-src 'self'; /);
      assert.equal(answer.headers['x-content-type-options'], 'nosniff');
      assert.equal(answer.headers['referrer-policy'], 'no-referrer');
      assert.equal(answer.headers['access-control-allow-origin'], undefined);
    }
  }
  assert.equal((await ask('/metrics', {})).statusCode, 404);
});

test('a user logs in, and changes what its roles allow', async () => {
  for (const path of ['/api/overview', '/api/cluster', '/api/users', '/api/usage', '/api/top']) {
    assert.equal((await closedAnswer(path)).code, 3, 'nothing is told before');
  }
  const { page, done } = await visit(closed, '#/keys');
  await logIn(page, 'ann', 'wrong');
  await page.getByRole('alert').getByText('authentication failed').waitFor();
  await logIn(page, 'ann', 'a');
  await page.getByText('You may see:').waitFor();
  await page.getByRole('link', { name: 'shop/' }).click();
  await page.getByRole('link', { name: 'cart' }).click();

  await page.getByRole('button', { name: 'Edit' }).click();
  closed.ctl('--user=root:r', 'put', 'shop/cart', 'pears');
  await page.getByLabel('Value').fill('plums');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText('It was changed meanwhile').waitFor();
  page.once('dialog', (dialog) => dialog.accept());
  await page.getByRole('button', { name: 'Cancel' }).click();
  await page.getByLabel('Value', { exact: true }).getByText('pears').waitFor();
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.getByLabel('Value').fill('plums\nand more');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByLabel('Value', { exact: true }).getByText('and more').waitFor();
  assert.equal(closed.ctl('--user=root:r', 'get', 'shop/cart', '--print-value-only'), 'plums\nand more\n');

  await page.getByRole('link', { name: 'Back to' }).click();
  await page.getByRole('link', { name: 'New key' }).click();
  await page.getByLabel('Key', { exact: true }).fill('secret');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByText('permission denied').waitFor();
  await page.getByLabel('Key', { exact: true }).fill('shop/\\x00');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('button', { name: 'Delete' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Delete' }).click();
  await page.getByText('There is no such key').waitFor();

  await page.getByRole('link', { name: 'Users' }).click();
  await page.getByRole('table', { name: 'Roles' }).getByText('read and write: shop/').waitFor();
  assert.equal(await page.getByText('root').count(), 0, 'others are not shown');
  await page.getByRole('button', { name: 'Log out' }).click();
  await page.getByLabel('Password').waitFor();
  await done();
});

test('ordinary text is edited as text, and only the typed bytes change', async () => {
  const { page, done } = await visit(closed, '#/keys/shop/');
  await logIn(page, 'ann', 'a');
  await page.getByRole('button', { name: 'Log out' }).waitFor();
  const mixed = '\ufeff12\u00a0€ می\u200cخواهم 👩\u200d💻\n';
  for (const [name, value, added] of [
    ['windows', 'name=shop\r\nport=80\r\n', 'x\r\ny'],
    ['unicode', mixed, 'x\ny'],
  ]) {
    closed.ctl('--user=root:r', 'put', `shop/${name}`, value);
    await page.goto(`${closed.console}/#/key/shop/${name}`);
    await page.getByRole('heading', { name: `shop/${name}` }).waitFor();
    await page.getByRole('button', { name: 'Edit' }).click();
    const field = page.locator('textarea');
    assert.equal(await field.inputValue(), value.replaceAll('\r', ''));
    await page.getByLabel('as hexadecimal bytes').check();
    await page.getByLabel('as hexadecimal bytes').uncheck();
    await field.press('Control+End');
    await page.keyboard.type('x\ny');
    await page.getByRole('button', { name: 'Save' }).click();
    await page.getByRole('button', { name: 'Edit' }).waitFor();
    assert.equal(closed.ctl('--user=root:r', 'get', `shop/${name}`, '--print-value-only'), `${value}${added}\n`);
  }
  await done();
});

test('the list of keys shows the start of each value, and the browser gets no more', async () => {
  const values = {
    binary: Uint8Array.of(1, 254),
    empty: '',
    lines: 'a=1\r\nb=2',
    markup: MARKUP,
    object: '{"apiVersion":"v1","kind":"Secret","stringData":{"a":"hunter2"}}',
    secrets: 'hunter2',
    // Together, these values exceed what the server reads for one request.
    ...Object.fromEntries(Array.from({ length: 10 }, (_, at) => [`z${at}`, `a${'ü'.repeat(500_000)}`])),
  };
  for (const [name, value] of Object.entries(values)) {
    await open.put(`values/${name}`, value);
  }
  const { page, done } = await visit(open, '#/users');
  let received = 0;
  await page.route(/(previews|range)$/, async (route) => {
    const response = await route.fetch();
    received += (await response.body()).length;
    await route.fulfill({ response });
  });
  await page.goto(`${open.console}/#/keys/values/`);
  await page.getByRole('row', { name: /^z9 aü/ }).waitFor();
  assert.deepEqual(await page.locator('[data-title=Value]').allTextContents(), [
    ...['\\x01\\xfe', '(empty)', 'a=1 b=2', MARKUP, '(hidden)', '(hidden)'],
    ...Array(10).fill(`a${'ü'.repeat(79)}…`),
  ]);
  assert.ok(received > 0 && received < 20_000);
  await look(page, 'values');
  open.ctl('del', 'values/', '--prefix');
  await done();
});

test('the history shows the start of each version as text, and hides Secrets', async (t) => {
  const alone = await Server.start();
  t.after(() => alone.stop());
  const secret = '{"apiVersion":"v1","kind":"Secret","stringData":{"a":"hunter2"}}';
  await alone.put('a', 'compacted');
  await alone.put('a', 'older than the compaction');
  await alone.put('b', 'x');
  alone.ctl('compaction', '--physical', '4');
  for (const value of [MARKUP, secret, Uint8Array.of(1, 254)]) {
    await alone.put('a', value);
  }
  alone.ctl('del', 'a');
  await alone.put('a', 'newest');
  const { page, done } = await visit(alone, '#/key/a');
  const values = page.getByRole('table', { name: 'History' }).locator('[data-title=Value]');
  await values.getByText('older than the compaction').waitFor();
  assert.deepEqual(await values.allTextContents(), [
    'newest',
    'deleted',
    '\\x01\\xfe',
    '(hidden)',
    MARKUP,
    'older than the compaction',
  ]);
  await look(page, 'history');
  await done();

  const body = JSON.stringify({ keys: Array(3).fill(btoa('a')), revisions: [2, 6, 99] });
  const answer = await fetch(`${alone.console}/api/previews`, { method: 'POST', body });
  assert.deepEqual(await answer.json(), [null, { label: 'hidden' }, null]);
});

test('what was typed is there after a login that came between', async () => {
  closed.ctl('--user=root:r', 'put', 'shop/note', 'old');
  const { page, done } = await visit(closed, '#/key/shop/note');
  const endLogin = () => page.evaluate(() => sessionStorage.setItem('token', 'ended.1'));
  const field = page.getByLabel('Value');
  const save = page.getByRole('button', { name: 'Save' });
  await logIn(page, 'ann', 'a');
  await page.getByRole('button', { name: 'Edit' }).click();
  await field.fill('a long text');
  await endLogin();
  await save.click();
  await page.getByText('Your changes are kept').waitFor();
  await logIn(page, 'ann', 'a');
  assert.equal(await field.inputValue(), 'a long text');
  assert.equal(closed.ctl('--user=root:r', 'get', 'shop/note', '--print-value-only'), 'old\n');
  await save.click();
  await page.getByLabel('Value', { exact: true }).getByText('a long text').waitFor();

  await page.goto(`${closed.console}/#/new/shop/`);
  await page.getByLabel('Key', { exact: true }).fill('shop/0f');
  await page.getByLabel('as hexadecimal bytes').check();
  await field.fill('0f a7');
  await endLogin();
  await save.click();
  await page.getByText('Your changes are kept').waitFor();
  await logIn(page, 'ann', 'a');
  assert.equal(await field.inputValue(), '0f a7');
  await endLogin();
  await save.click();
  await logIn(page, 'root', 'r');
  await page.getByRole('table', { name: 'Members' }).waitFor();
  await page.goto(`${closed.console}/#/new/shop/`);
  await page.getByLabel('Key', { exact: true }).waitFor();
  assert.equal(await field.inputValue(), '', 'another user does not see it');
  await done();
});

test('deleted keys are listed, and Back returns to the search', async () => {
  for (let number = 0; number < 203; number++) {
    await open.put(`gone/web-${number}`, 'last');
  }
  open.ctl('del', 'gone/', '--prefix');
  await open.put('gone/web-10', 'again');
  const { page, done } = await visit(open, '#/keys/gone/');
  await page.getByLabel('Deleted keys').check();
  await page.getByRole('button', { name: 'Search on' }).click();
  await page.getByText('202 deleted keys', { exact: true }).waitFor();
  await page.getByLabel('Search by').selectOption('Name contains');
  await page.getByLabel('Name contains').fill('-77');
  await page.keyboard.press('Enter');
  await page.getByText('1 deleted key with -77').waitFor();
  await page.getByRole('link', { name: 'gone/web-77' }).click();
  await page.getByLabel('Value', { exact: true }).getByText('last').waitFor();
  await page.goBack();
  await page.getByText('1 deleted key with -77').waitFor();
  await page.getByLabel('Search by').selectOption('Prefix');
  await page.getByLabel('Prefix').fill('gone/web-20');
  await page.keyboard.press('Enter');
  await page.getByText('4 deleted keys', { exact: true }).waitFor();
  await done();
});

test('a restricted user is offered what its roles allow, and is asked before Edit shows a Secret', async () => {
  const root = /** @param {string} command */ (command) => closed.ctl('--user=root:r', ...command.split(' '));
  root(`put other x --lease=${root('lease grant 3600').split(' ')[1]}`);
  root('role grant-permission shop read a/n a/nz');
  root('role grant-permission shop read shop/news');
  root('put a/news 1');
  root('put a/old-news 1');
  root('put shop/news {"apiVersion":"v1","kind":"Secret","stringData":{"a":"hunter2"}}');
  const { page, done } = await visit(closed, '#/keys');
  await logIn(page, 'ann', 'a');
  await page.getByRole('link', { name: 'a/news' }).click();
  await page.getByRole('button', { name: 'View' }).click();
  await page.getByText('The value of revision').waitFor();
  assert.equal(await page.getByRole('button', { name: /Edit|Delete|Put back/ }).count(), 0);
  await page.getByRole('link', { name: 'Leases' }).click();
  await page.getByRole('link', { name: 'Go to your keys' }).click();
  await page.getByLabel('Search by').selectOption('Name contains');
  await page.getByLabel('Name contains').fill('news');
  await page.keyboard.press('Enter');
  await page.getByText('2 keys with news').waitFor();
  await page.getByRole('link', { name: 'shop/news' }).click();
  await page.getByRole('button', { name: 'Edit' }).click();
  await page.getByText('Editing shows the secret').waitFor();
  assert.equal(await page.locator('textarea').count(), 0);
  await page.getByRole('button', { name: 'Show and edit' }).click();
  assert.match(await page.locator('textarea').inputValue(), /hunter2/);
  await done();
});

/** @param {string} path */
async function closedAnswer(path) {
  const context = await newContext();
  const answer = await (await context.request.get(closed.console + path)).json();
  await context.close();
  return answer;
}

test('every view fits a phone and has a dark form', async () => {
  for (const [name, view] of Object.entries({
    overview: '',
    keys: '#/keys',
    folder: '#/keys//registry/',
    key: `#/key/${encodeURIComponent(MARKUP)}`,
    leases: '#/leases',
    users: '#/users',
  })) {
    const { page, done } = await visit(open, view);
    await page.locator('.card:visible').first().waitFor();
    await look(page, name);
    await done();
  }
});

test('plots have a past when the page is opened', async () => {
  const { page, done } = await visit(open, '');
  const requests = page.locator('.chart', { has: page.getByRole('heading', { name: 'Requests', exact: true }) });
  // The first sample comes ten seconds after the start. It or the next has what was written before this page was there.
  await requests.getByText(/Writes \S+\/s/).waitFor({ timeout: 20_000 });
  await requests.getByRole('group').focus();
  await page.keyboard.press('Home');
  const writes = requests.getByText(/Writes [1-9]\S*\/s/);
  for (const end = Date.now() + 20_000; !(await writes.isVisible()) && Date.now() < end;) {
    await page.keyboard.press('ArrowRight');
  }
  await writes.waitFor();
  await done();
});
