// Changes that meet other clients' changes, an ended login or a cluster that does not answer.

import assert from 'node:assert/strict';
import { after, before, test } from 'node:test';
import { logIn, look, visit } from './page.js';
import { Server } from './server.js';

/** @typedef {import('./page.js').Page} Page */

/** @type {Server} */
let server;

const root = /** @param {string} command */ (command) => server.ctl('--user=root:r', ...command.split(' '));
const stored = /** @param {string} key */ (key) => root(`get ${key} --print-value-only`).trim();
const grant = () => root('lease grant 3600').split(' ')[1];
const button = /** @param {Page} page @param {string} name */ (page, name) => page.getByRole('button', { name });
const focused = /** @param {Page} page @param {string} text */ (page, text) =>
  page.waitForFunction((text) => document.activeElement?.textContent === text, text);

before(async () => {
  server = await Server.start(['--bcrypt-cost=4']);
  for (const command of [
    'user add root:r',
    'role add shop',
    'user add ann:a',
    'user grant-role ann shop',
    'auth enable',
  ]) {
    server.ctl(...command.split(' '));
  }
});

after(() => server?.stop());

/**
 * @param {string} view
 * @param {string} user whose password is the first letter of the name
 */
async function open(view, user = 'root') {
  const visited = await visit(server, view);
  visited.page.setDefaultTimeout(30_000);
  await logIn(visited.page, user, user[0]);
  await button(visited.page, 'Log out').waitFor();
  return visited;
}

/** @param {Page} page @param {string} action */
const answer = (page, action) => page.getByRole('dialog').getByRole('button', { name: action }).click();

test('Put back and Delete refuse a change that was made while their dialog was open', async () => {
  root('put price 1');
  root('put price 2');
  const { page, done } = await open('#/key/price');
  await button(page, 'View').last().click();
  for (const [action, result] of Object.entries({ 'Put back': '1', Delete: '' })) {
    const theirs = `before-${action[0]}`;
    await button(page, action).click();
    await page.getByRole('dialog').waitFor();
    root(`put price ${theirs}`);
    await page.locator('main pre').getByText(theirs).waitFor();
    await answer(page, action);
    await page.getByText('It was changed meanwhile').waitFor();
    await page.getByRole('insertion').getByText(theirs).waitFor();
    assert.equal(stored('price'), theirs);
    await answer(page, `${action} anyway`);
    await focused(page, 'price');
    assert.equal(stored('price'), result);
    // The history shows the last value of a deleted key.
    await (result
      ? page.locator('main pre').getByText(theirs).waitFor({ state: 'detached' })
      : page.getByText('This is not the current version.').waitFor());
  }
  await done();
});

test('Put back refuses a change that was made after the old version was opened', async () => {
  root('put rate first');
  root('put rate second');
  const { page, done } = await open('#/key/rate');
  const dialog = page.getByRole('dialog');
  const history = page.getByRole('table', { name: 'History' });
  /** @param {string} command @param {string} row that the command adds to the history @param {string} what */
  const isRefusedAfter = async (command, row, what) => {
    await button(page, 'View').last().click();
    await page.getByText('This is not the current version.').waitFor();
    root(command);
    await history.getByText(row).waitFor();
    const expected = stored('rate');
    await button(page, 'Put back').click();
    await dialog.getByText('it stays until it is deleted').waitFor();
    await answer(page, 'Put back');
    await dialog.getByText(`It was ${what} meanwhile`).waitFor();
    assert.equal(stored('rate'), expected);
  };
  await isRefusedAfter('put rate third', 'third', 'changed');
  await dialog.getByRole('insertion').getByText('third').waitFor();
  await look(page, 'put-back-conflict');
  await answer(page, 'Close');

  // The editor hides the newer value, so a version that is opened afterwards does not write over that value either.
  await button(page, 'Edit').click();
  root('put rate fourth');
  await history.getByText('fourth').waitFor();
  await isRefusedAfter('put other x', 'fourth', 'changed');
  await answer(page, 'Close');
  await button(page, 'Cancel').click();

  await isRefusedAfter('del rate', 'deleted', 'deleted');
  await answer(page, 'Put back anyway');
  await focused(page, 'rate');
  assert.equal(stored('rate'), 'first');
  await done();
});

test('Revoke refuses a waiter that has become the holder while the dialog was open', async () => {
  const [holder, waiter] = [grant(), grant()];
  for (const lease of [holder, waiter]) {
    root(`put migrate/${lease.replace(/^0+/, '')} x --lease=${lease}`);
  }
  const { page, done } = await open(`#/leases/${waiter}`);
  const dialog = page.getByRole('dialog');
  await button(page, 'Revoke').click();
  await dialog.getByText('(waits)').waitFor();
  root(`lease revoke ${holder}`);
  await answer(page, 'Revoke');
  await dialog.getByText('(holds the lock or leads)').waitFor();
  assert.notEqual(root('get migrate/ --prefix'), '');
  await look(page, 'revoke-conflict');
  await answer(page, 'Revoke anyway');
  await page.getByText('This lease has ended.').waitFor();
  await done();
});

test('Save is not offered again after the lease of the key has ended', async () => {
  const lease = grant();
  root(`put brief old --lease=${lease}`);
  const { page, done } = await open('#/key/brief');
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('mine');
  root(`lease revoke ${lease}`);
  await button(page, 'Save').click();
  await page.getByText('its lease has ended').waitFor();
  assert.equal(await button(page, 'Save').count(), 0);
  assert.equal(await page.locator('textarea').inputValue(), 'mine');
  await done();
});

test('Revoke refuses a lease that has got a key while the dialog was open', async () => {
  const lease = grant();
  const { page, done } = await open(`#/leases/${lease}`);
  await button(page, 'Revoke').click();
  await page.getByText('It has no keys.').waitFor();
  root(`put late x --lease=${lease}`);
  await answer(page, 'Revoke');
  await page.getByText('got new keys meanwhile').waitFor();
  assert.equal(stored('late'), 'x');

  await page.getByRole('dialog').getByText('1 key will be deleted with it').waitFor();
  await answer(page, 'Revoke anyway');
  await page.getByText('This lease has ended.').waitFor();
  assert.equal(stored('late'), '');
  await done();
});

test('after a conflict, the form shows the other change, and saves only over that version', async () => {
  const lease = grant();
  root(`put note old --lease=${lease}`);
  const { page, done } = await open('#/key/note');
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('mine');
  for (const theirs of ['second', 'third']) {
    root(`put note ${theirs} --ignore-lease`);
    await button(page, 'Save').click();
    await page.getByRole('insertion').getByText(theirs).waitFor();
    assert.equal(stored('note'), theirs);
  }
  await look(page, 'conflict');
  root('del note');
  await button(page, 'Save anyway').click();
  await page.getByText('It was deleted meanwhile').waitFor();
  await button(page, 'Save anyway').click();
  await focused(page, 'Edit');
  assert.equal(stored('note'), 'mine');
  assert.match(root(`lease timetolive --keys ${lease}`), /note/);
  await done();
});

test('an unsaved edit is discarded only after a question', async () => {
  root('put draft old');
  const { page, done } = await open('#/key/draft');
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('mine');
  for (const leave of [
    () => button(page, 'Cancel').click(),
    () => button(page, 'Log out').click(),
    () => page.getByRole('link', { name: 'Leases' }).click(),
    () => page.evaluate(() => void setTimeout(() => location.reload())),
  ]) {
    await Promise.all([page.waitForEvent('dialog').then((dialog) => dialog.dismiss()), leave()]);
    await page.waitForFunction(() => location.hash === '#/key/draft');
    assert.equal(await page.locator('textarea').inputValue(), 'mine');
  }
  await done();
});

test('a name with backslashes is stored as it is typed and shown', async () => {
  const { page, done } = await open('#/new/');
  await page.getByLabel('Key', { exact: true }).fill('C:\\new\\table');
  await page.locator('textarea').fill('x');
  await button(page, 'Save').click();
  await page.getByRole('heading', { name: 'C:\\new\\table' }).waitFor();
  assert.equal(stored('C:\\new\\table'), 'x');
  await done();
});

test('a save without an answer says that it may have been made, and can be repeated', async () => {
  root('put slow old');
  const { page, done } = await open('#/key/slow');
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('mine');
  const timeOut = async (/** @type {import('playwright-core').Route} */ route) => {
    await page.getByText('Waiting for the cluster…').waitFor();
    await route.fetch();
    await route.fulfill({ status: 504, json: { code: 4, message: 'context deadline exceeded' } });
  };
  await page.route('**/v3/kv/txn', timeOut, { times: 1 });
  await button(page, 'Save').click();
  await page.getByText('It may have been made').waitFor();
  await button(page, 'Save').click();
  await focused(page, 'Edit');
  assert.equal(JSON.parse(root('get slow -w json')).kvs[0].version, 2);
  await done();
});

test('the first value can be saved again after a save without an answer', async () => {
  root('put undo old');
  const { page, done } = await open('#/key/undo');
  await button(page, 'Edit').click();
  await page.locator('textarea').fill('mistake');
  const badGateway = async (/** @type {import('playwright-core').Route} */ route) => {
    assert.equal(await page.locator('textarea').isEditable(), false);
    await route.fetch();
    await route.fulfill({ status: 502, contentType: 'text/html', body: '<html>Bad Gateway</html>' });
  };
  await page.route('**/v3/kv/txn', badGateway, { times: 1 });
  await button(page, 'Save').click();
  await page.getByText('not confirmed (The server does not answer)').waitFor();
  await page.locator('textarea').fill('old');
  await button(page, 'Save').click();
  await button(page, 'Save anyway').click();
  await focused(page, 'Edit');
  assert.equal(stored('undo'), 'old');
  await done();
});

test('a new key is refused if another client has written its value with a lease', async () => {
  const { page, done } = await open('#/new/');
  await page.getByLabel('Key', { exact: true }).fill('leased');
  await page.locator('textarea').fill('x');
  root(`put leased x --lease=${grant()}`);
  await button(page, 'Save').click();
  await page.getByText('There is such a key already.').waitFor();
  await done();
});

test('Watch begins by itself if the server did not answer at first', async () => {
  root('put late/a 1');
  const { page, done } = await open('#/keys/late/');
  await page.getByRole('link', { name: 'a', exact: true }).waitFor();
  const badGateway = { status: 502, contentType: 'text/html', body: '<html>Bad Gateway</html>' };
  await page.route('**/v3/kv/range', (route) => route.fulfill(badGateway), { times: 1 });
  await button(page, 'Watch').click();
  await page.waitForResponse('**/v3/watch');
  await done();
});

test('a user is not offered what its roles forbid', async () => {
  const lease = grant();
  root('role grant-permission shop read news/ --prefix');
  root(`put news/today x --lease=${lease}`);
  const { page, done } = await open(`#/leases/${lease}`, 'ann');
  await page.getByRole('link', { name: 'news/today' }).waitFor();
  assert.equal(await button(page, 'Revoke').count(), 0);
  await page.goto(`${server.console}/#/keys/news/`);
  await button(page, 'Watch').waitFor();
  await page.goto(`${server.console}/#/keys/?contains=today`);
  await page.getByText('1 key with today').waitFor();
  assert.equal(await button(page, 'Watch').count(), 0);
  await page.getByRole('link', { name: 'Overview' }).click();
  await page.getByText('Only users who may read all keys see them.').waitFor();
  await done();
});

test('a revoked permission is named in plain words', async () => {
  root('role grant-permission shop read shop/ --prefix');
  root('put shop/a 1');
  const { page, done } = await open('#/users', 'ann');
  const watching = page.waitForResponse('**/v3/watch');
  await page.goto(`${server.console}/#/key/shop/a`);
  await watching;
  root('role revoke-permission shop shop/ --prefix');
  root('put shop/a 2');
  await page.getByText(/^As of .* Your roles do not allow this/).waitFor();
  await done();
});

test('a dialog ends with its view or its login, and the next user starts at the overview', async () => {
  root('put kept 1');
  const { page, done } = await open('#/leases');
  await page.goto(`${server.console}/#/key/kept`);
  await button(page, 'Delete').click();
  await page.getByRole('dialog').waitFor();
  await page.goBack();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await page.goForward();
  await button(page, 'Delete').click();
  await page.getByRole('dialog').waitFor();
  await page.evaluate(() => sessionStorage.setItem('token', 'ended.1'));
  await page.getByText('Your login has ended').waitFor();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await look(page, 'login-ended');
  await logIn(page, 'ann', 'a');
  await page.getByRole('table', { name: 'Members' }).waitFor();
  assert.equal(stored('kept'), '1');
  await done();
});
