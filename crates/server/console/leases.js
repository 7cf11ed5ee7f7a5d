// Leases: how long they live, and the keys that go with them.

import { call, Refused, repeat, throttled, write } from './api.js';
import { fromBase64, short, show, toBase64 } from './bytes.js';
import { attempt, confirm, h, problem, replace, table } from './dom.js';
import { asOf, counted, duration, leaseId } from './format.js';
import { folderLink, keyLink, leaseLink, pagesOf, remember } from './links.js';
import { queueOf, readQueue } from './queue.js';

/** @typedef {{ ID: string, TTL?: string, grantedTTL?: string, keys?: string[] }} Lease */
/** @typedef {{ key: string, place?: { queue: string, isFirst: boolean } }} Held a key of a lease; names are in base64 */
/** @typedef {{ lease: Lease, shown: Held[] }} Row */

const PAGE = 50;
/** Keys that are shown of one of many leases. */
const KEYS = 3;
/** Keys that the page of one lease shows at first, and adds with each click. */
const KEYS_PAGE = 200;
/** Milliseconds between two polls. */
const PAUSE = 2000;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import('./main.js').Context} context
 */
export async function leases(view, signal, { text: wanted, options, session }) {
  const sum = h('p', { class: 'sum', role: 'status' }, 'Reading…');
  const age = h('span', { class: 'sum' });
  const [notice, failure] = [h('div', {}), h('div', {})];
  const rows = h('div', { class: 'rows' });
  const isOne = /^[0-9a-f]+$/.test(wanted);
  const heading = h('h1', { tabindex: -1 }, isOne ? `Lease ${wanted}` : 'Leases');
  replace(
    view,
    heading,
    isOne && h('nav', { class: 'path' }, h('a', { href: '#/leases' }, 'All leases')),
    notice,
    failure,
    h('section', { class: 'card' }, h('div', { class: 'age' }, sum, age), rows),
  );
  let pages = pagesOf(options);
  const more = () => {
    remember({ pages: ++pages });
    refresh();
  };
  const askAndRevoke = /** @param {Row} row */ async (row) => {
    if (await confirm(`Revoke lease ${leaseId(row.lease.ID)}?`, loss(row), 'Revoke', signal)) {
      (await attempt(notice, 'Waiting for the cluster…', () => revoke(row.lease, signal))) && heading.focus();
      await refresh();
    }
  };
  let [loads, drawn] = [0, ''];
  const load = async () => {
    const number = ++loads;
    const ids = isOne ? [String(BigInt.asIntN(64, BigInt(`0x${wanted}`)))] : await all(signal);
    const found = await Promise.all(ids.slice(0, pages * PAGE).map((id) => look(id, signal)));
    const alive = found.filter((lease) => lease.TTL !== '-1');
    const list = await withKeys(alive, isOne ? pages * KEYS_PAGE : KEYS, signal);
    if (number !== loads) {
      return;
    }
    const total = isOne ? (alive.length ? '' : 'This lease has ended.') : counted(ids.length, 'lease');
    total === sum.textContent || replace(sum, total);
    replace(age, asOf());
    // A table that was drawn anew at each poll would lose the text that the user has selected.
    const content = JSON.stringify([ids.length, list], (name, value) => (name === 'TTL' ? undefined : value));
    if (content !== drawn) {
      drawn = content;
      replace(
        rows,
        list.length > 0 && leaseTable(list, isOne ? more : null, session.user ? askAndRevoke : null),
        ids.length > found.length && h('button', { type: 'button', onclick: more, 'data-focus': 'more' }, 'Show more'),
      );
    }
    for (const [at, cell] of rows.querySelectorAll('[data-title="Time left"]').entries()) {
      replace(cell, duration(Number(alive[at].TTL ?? 0)));
    }
  };
  /** @param {unknown} error */
  const fail = (error) => {
    if (!(error instanceof Refused && error.isDenied)) {
      age.hasChildNodes() || replace(sum);
      const alert = problem(error);
      return alert.textContent === failure.textContent || replace(failure, alert);
    }
    const why = isOne
      ? 'This lease has keys that you may not read.'
      : 'Some leases have keys that you may not read, so there is no list. The page of a key leads to its lease.';
    drawn = '';
    replace(rows);
    replace(age);
    sum.textContent?.startsWith(why) || replace(sum, why, ' ', h('a', { href: '#/keys' }, 'Go to your keys'));
  };
  const refresh = () => load().then(() => replace(failure), fail);
  await refresh();
  repeat(PAUSE, signal, throttled(0, signal, refresh));
}

/**
 * The IDs of all leases. The API lists them by their expiry, in which the rows would move with each renewal.
 * @param {AbortSignal} signal
 * @returns {Promise<string[]>}
 */
async function all(signal) {
  /** @type {{ leases?: { ID: string }[] }} */
  const { leases = [] } = await call('lease/leases', {}, signal);
  return leases.map(({ ID }) => ID).sort();
}

/**
 * @param {string} ID
 * @param {AbortSignal} signal
 * @returns {Promise<Lease>}
 */
const look = (ID, signal) => call('lease/timetolive', { ID, keys: true }, signal);

/**
 * Adds to each lease its first keys, each with its place in the queue of a lock or an election.
 * @param {Lease[]} leases
 * @param {number} most keys of each lease
 * @param {AbortSignal} signal
 * @returns {Promise<Row[]>}
 */
function withKeys(leases, most, signal) {
  /** @type {Map<string, Promise<string | undefined>>} */
  const firsts = new Map();
  const firstOf = /** @param {Uint8Array} prefix */ (prefix) =>
    readQueue(prefix, 1, signal).then(
      ({ kvs }) => kvs[0]?.key,
      // The user may be allowed to read only its own key of the queue.
      () => undefined,
    );
  const held = /** @param {string} key @param {string} lease @returns {Promise<Held>} */ async (key, lease) => {
    const prefix = queueOf({ key, lease });
    const queue = prefix ? toBase64(prefix) : '';
    prefix && firsts.set(queue, firsts.get(queue) ?? firstOf(prefix));
    const first = await firsts.get(queue);
    return first ? { key, place: { queue, isFirst: first === key } } : { key };
  };
  const row = /** @param {Lease} lease */ async (lease) => {
    const keys = (lease.keys ?? []).map(atob).sort().map(btoa);
    const shown = await Promise.all(keys.slice(0, most).map((key) => held(key, lease.ID)));
    return { lease: { ...lease, keys }, shown };
  };
  return Promise.all(leases.map(row));
}

/** @param {{ isFirst: boolean }} place */
const placeText = ({ isFirst }) => (isFirst ? 'holds the lock or leads' : 'waits');

/**
 * What is lost with a lease.
 * @param {Row} row
 */
function loss({ lease: { keys = [] }, shown }) {
  const line = /** @param {Held} held */ ({ key, place }) =>
    short(show(fromBase64(key))) + (place ? ` (${placeText(place)})` : '');
  const lines = [...shown.slice(0, KEYS).map(line), ...(keys.length > KEYS ? ['…'] : [])];
  return keys.length
    ? `${counted(keys.length, 'key')} will be deleted with it:\n${lines.join('\n')}`
    : 'It has no keys.';
}

/**
 * Revokes a lease, unless it has got keys that the user has not seen. The API has no conditional revocation, so a key
 * can still arrive between the check and the call.
 * @param {Lease} seen
 * @param {AbortSignal} signal
 */
async function revoke(seen, signal) {
  const now = await look(seen.ID, signal);
  const known = new Set(seen.keys);
  if (now.TTL === '-1') {
    throw new Error('The lease has already ended.');
  }
  if (now.keys?.some((key) => !known.has(key))) {
    throw new Error('The lease got new keys meanwhile, so it was not revoked.');
  }
  await write('lease/revoke', { ID: seen.ID });
}

/**
 * The caller fills the cells for the time that is left.
 * @param {Row[]} rows
 * @param {(() => void) | null} moreKeys on the page of one lease
 * @param {((row: Row) => void) | null} revoke
 */
function leaseTable(rows, moreKeys, revoke) {
  const columns = [{ title: 'ID' }, { title: 'Time left' }, { title: 'Granted' }, { title: 'Keys' }];
  const cells = rows.map((row) => {
    const id = leaseId(row.lease.ID);
    return [
      h('a', { class: 'key', href: leaseLink(id) }, id),
      null,
      duration(Number(row.lease.grantedTTL ?? 0)),
      row.shown.length ? keyList(row, moreKeys) : 'none',
      revoke && h('button', { type: 'button', onclick: () => revoke(row), 'data-focus': id }, 'Revoke'),
    ];
  });
  const action = /** @type {const} */ ({ title: '', kind: 'action' });
  return table('Leases', revoke ? [...columns, action] : columns, cells);
}

/**
 * The first keys of a lease, and a way to the others. A lease can have more than a page can hold.
 * @param {Row} row
 * @param {(() => void) | null} moreKeys
 */
function keyList({ lease, shown }, moreKeys) {
  const lines = shown.map(({ key, place }) => {
    const name = fromBase64(key);
    const mark = place && h('a', { href: folderLink(fromBase64(place.queue)) }, placeText(place));
    return h(
      'span',
      {},
      h('a', { class: 'key', href: keyLink(name) }, show(name)),
      mark && h('small', {}, place.isFirst ? h('b', {}, mark) : mark),
    );
  });
  const left = (lease.keys?.length ?? 0) - shown.length;
  const more = moreKeys
    ? h('button', { type: 'button', onclick: moreKeys, 'data-focus': 'keys' }, `and ${left} more`)
    : h('a', { href: leaseLink(leaseId(lease.ID)) }, `and ${left} more`);
  return h('span', { class: 'list' }, ...lines, left > 0 && more);
}
