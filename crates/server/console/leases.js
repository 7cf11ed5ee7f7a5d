// Leases: how long they live, and the keys that go with them.

import { call, ignoreDenial } from './api.js';
import { fromBase64, short, show, toBase64 } from './bytes.js';
import { h, moreButton, replace, table } from './dom.js';
import { counted, duration, leaseId } from './format.js';
import { askAndChange, Impossible, revokeLease } from './guard.js';
import { allKeysLink, folderLink, keyLink, leaseLink, pagesOf, remember } from './links.js';
import { mayWrite } from './permissions.js';
import { Poll, whenChanged } from './poll.js';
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
export async function leases(view, signal, { text: wanted, options, session, granted }) {
  const sum = h('p', { class: 'sum', role: 'status' }, 'Reading…');
  const notice = h('div', {});
  const rows = h('div', { class: 'rows' });
  const one = /^[0-9a-f]+$/.test(wanted) && String(BigInt.asIntN(64, BigInt(`0x${wanted}`)));
  const heading = h('h1', { tabindex: -1 }, one ? `Lease ${leaseId(one)}` : 'Leases');
  let pages = pagesOf(options);
  const more = /** @param {string} text */ (text) =>
    moreButton(text, rows, () => {
      remember({ pages: ++pages });
      return poll.refresh();
    });
  /** @param {Row} row */
  const revokeButton = (row) => {
    const { ID, keys = [] } = row.lease;
    const onclick = async () => {
      const task = { question: `Revoke lease ${leaseId(ID)}?`, action: 'Revoke', seen: row, describe: loss };
      const change = revokeLease(ID, (/** @type {Row} */ seen) => conflict(seen, signal));
      (await askAndChange({ ...task, change }, notice, signal)) && heading.focus();
      poll.refresh();
    };
    const mayRevoke = session.isAdmin || (!!session.user && keys.every((key) => mayWrite(granted, fromBase64(key))));
    return mayRevoke && h('button', { type: 'button', onclick, 'data-focus': leaseId(ID) }, 'Revoke');
  };
  const read = async (/** @type {AbortSignal} */ signal) => {
    const ids = one ? [one] : await all(signal);
    const found = await Promise.all(ids.slice(0, pages * PAGE).map((id) => look(id, signal)));
    const alive = found.filter((lease) => lease.TTL !== '-1');
    const list = await withKeys(alive, one ? pages * KEYS_PAGE : KEYS, signal);
    // The time that is left changes at each poll, and is no reason to draw the table again.
    const steady = list.map((row) => ({ ...row, lease: { ...row.lease, TTL: undefined } }));
    const listing = { list: steady, total: ids.length, hasMore: ids.length > found.length };
    return { listing, left: alive.map(({ TTL }) => Number(TTL ?? 0)) };
  };
  const drawList = whenChanged(
    (/** @type {{ list: Row[], total: number, hasMore: boolean } | undefined} */ listing) => {
      if (!listing) {
        const why = one
          ? 'This lease has keys that you may not read.'
          : 'Some leases have keys that you may not read, so there is no list. The page of a key leads to its lease.';
        replace(rows);
        return replace(sum, why, ' ', h('a', { href: allKeysLink() }, 'Go to your keys'));
      }
      const { list, total, hasMore } = listing;
      replace(sum, one ? list.length === 0 && 'This lease has ended.' : counted(total, 'lease'));
      replace(rows, list.length > 0 && leaseTable(list, one ? more : null, revokeButton), hasMore && more('Show more'));
    },
  );
  const poll = new Poll({
    signal,
    pause: PAUSE,
    isReplicated: true,
    read: (signal) => read(signal).catch(ignoreDenial),
    draw: (answer) => {
      drawList(answer?.listing);
      for (const [at, cell] of rows.querySelectorAll('[data-title="Time left"]').entries()) {
        replace(cell, duration(answer?.left[at] ?? 0));
      }
    },
  });
  poll.onAge(signal, ({ readAt, error }) => error && !readAt && replace(sum));
  replace(
    view,
    heading,
    one && h('nav', { class: 'path' }, h('a', { href: '#/leases' }, 'All leases')),
    notice,
    h('section', { class: 'card' }, h('div', { class: 'age' }, sum, poll.label(rows)), rows),
  );
  await poll.first;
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
 * Adds to each lease its first keys. Keys in the queue of a lock or an election come first, each with its place.
 * @param {Lease[]} leases
 * @param {number} most keys of each lease
 * @param {AbortSignal} signal
 * @returns {Promise<Row[]>}
 */
function withKeys(leases, most, signal) {
  /** @type {Map<string, Promise<string | undefined>>} */
  const firsts = new Map();
  // The user may be allowed to read only its own key of the queue.
  const firstOf = /** @param {Uint8Array} prefix */ (prefix) =>
    readQueue(prefix, 1, signal, false).then(({ kvs }) => kvs[0]?.key, ignoreDenial);
  const held = /** @param {string} key @param {string} lease @returns {Promise<Held>} */ async (key, lease) => {
    const prefix = queueOf({ key, lease });
    const queue = prefix ? toBase64(prefix) : '';
    prefix && firsts.set(queue, firsts.get(queue) ?? firstOf(prefix));
    const first = await firsts.get(queue);
    return first ? { key, place: { queue, isFirst: first === key } } : { key };
  };
  const row = /** @param {Lease} lease */ async (lease) => {
    const keys = (lease.keys ?? []).map(atob).sort().map(btoa);
    const { queued = [], plain = [] } = Object.groupBy(keys, (key) =>
      queueOf({ key, lease: lease.ID }) ? 'queued' : 'plain',
    );
    const shown = await Promise.all([...queued, ...plain].slice(0, most).map((key) => held(key, lease.ID)));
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
  const text = `${counted(keys.length, 'key')} will be deleted with it:\n${lines.join('\n')}`;
  return [h('p', { class: 'key' }, keys.length ? text : 'It has no keys.')];
}

/**
 * Checks whether a revocation would now do more harm than the user has seen.
 * @param {Row} seen
 * @param {AbortSignal} signal
 */
async function conflict(seen, signal) {
  const lease = await look(seen.lease.ID, signal);
  if (lease.TTL === '-1') {
    throw new Impossible('The lease has already ended.');
  }
  const [present] = await withKeys([lease], Number.POSITIVE_INFINITY, signal);
  const known = new Set(seen.lease.keys);
  const held = /** @param {Row} row */ ({ shown }) => shown.flatMap(({ key, place }) => (place?.isFirst ? key : []));
  const added = (lease.keys ?? []).filter((key) => !known.has(key));
  const won = held(present).filter((key) => !held(seen).includes(key));
  if (added.length === 0 && won.length === 0) {
    return undefined;
  }
  const what = added.length ? 'got new keys meanwhile' : 'holds a lock or leads, which was not shown';
  const names = (added.length ? added : won).map((key) => short(show(fromBase64(key))));
  const parts = [h('p', { class: 'key' }, [...names.slice(0, KEYS), ...(names.length > KEYS ? ['…'] : [])].join('\n'))];
  return { present, message: `The lease was not revoked, because it ${what}:`, parts };
}

/**
 * The caller fills the cells for the time that is left.
 * @param {Row[]} rows
 * @param {((text: string) => Node) | null} moreKeys makes the button for more keys, on the page of one lease
 * @param {(row: Row) => Node | false} revokeButton
 */
function leaseTable(rows, moreKeys, revokeButton) {
  const columns = [{ title: 'ID' }, { title: 'Time left' }, { title: 'Granted' }, { title: 'Keys' }];
  const cells = rows.map((row) => {
    const id = leaseId(row.lease.ID);
    return [
      h('a', { class: 'key', href: leaseLink(id) }, id),
      null,
      duration(Number(row.lease.grantedTTL ?? 0)),
      row.shown.length ? keyList(row, moreKeys) : 'none',
      revokeButton(row),
    ];
  });
  const action = /** @type {const} */ ({ title: '', kind: 'action' });
  return table('Leases', cells.some((row) => row.at(-1)) ? [...columns, action] : columns, cells);
}

/**
 * The first keys of a lease, and a way to the others. A lease can have more than a page can hold.
 * @param {Row} row
 * @param {((text: string) => Node) | null} moreKeys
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
    ? moreKeys(`and ${left} more`)
    : h('a', { href: leaseLink(leaseId(lease.ID)) }, `and ${left} more`);
  return h('span', { class: 'list' }, ...lines, left > 0 && more);
}
