// The queues of locks and elections. Each client writes the key `NAME/LEASE`, with its lease ID in hexadecimal. The
// oldest key under `NAME/` holds the lock or leads.

import { call, ignoreDenial } from './api.js';
import { endOf, fromBase64, show, toBase64 } from './bytes.js';
import { h, table } from './dom.js';
import { leaseId } from './format.js';
import { folderLink, keyLink, leaseLink, withOptions } from './links.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */

/** The server sorts all keys of a queue for each request, so a larger folder does not count as a queue. */
export const LONGEST_QUEUE = 10_000;
/** The most queues whose holders are named above a list. */
const NAMED = 5;

/**
 * The prefix of the queue that a key is in. Returns nothing if the key is not named after its lease.
 * @param {Pick<KeyValue, 'key' | 'lease'>} kv
 */
export function queueOf({ key, lease }) {
  const id = BigInt(lease ?? 0).toString(16);
  return lease && atob(key).endsWith(`/${id}`) ? fromBase64(key).slice(0, -id.length) : undefined;
}

/**
 * The first keys of a queue, oldest first.
 * @param {Uint8Array} prefix
 * @param {number} limit
 * @param {AbortSignal} signal
 * @param {boolean} [serializable] whether the member answers without asking the leader
 * @returns {Promise<{ kvs: KeyValue[], total: number }>}
 */
export async function readQueue(prefix, limit, signal, serializable = true) {
  const keys = { key: toBase64(prefix), range_end: toBase64(endOf(prefix)) };
  const order = { sort_target: 'CREATE', sort_order: 'ASCEND' };
  const answer = await call('kv/range', { ...keys, ...order, limit, keys_only: true, serializable }, signal);
  return { kvs: answer.kvs ?? [], total: Number(answer.count ?? 0) };
}

/**
 * Names the holders of the queues that the keys of a search are in. A list in the order of names does not show them.
 * @param {string[]} keys in base64
 * @param {AbortSignal} signal
 */
export function holderNotes(keys, signal) {
  const names = keys.map((key) => atob(key).match(/^(.*\/)([0-9a-f]+)$/s)).filter((name) => name !== null);
  // Lease IDs are long, unlike most other numbers at the end of a name.
  const prefixes = new Set(names.sort((a, b) => b[2].length - a[2].length).map(([, prefix]) => prefix));
  const note = /** @param {Uint8Array} prefix */ async (prefix) => {
    const range = { key: toBase64(prefix), range_end: toBase64(endOf(prefix)) };
    const { kvs, count } = await call('kv/range', { ...range, limit: 1, keys_only: true, serializable: true }, signal);
    const isQueue = kvs && Number(count) <= LONGEST_QUEUE && queueOf(kvs[0])?.length === prefix.length;
    const [holder] = isQueue ? (await readQueue(prefix, 1, signal)).kvs : [];
    const name = holder && fromBase64(holder.key);
    const queue = h('a', { href: withOptions(folderLink(prefix), { queue: true }) }, 'Show the queue');
    return (
      name && h('p', {}, h('a', { class: 'key', href: keyLink(name) }, show(name)), ' holds the lock or leads. ', queue)
    );
  };
  return Promise.all([...prefixes].slice(0, NAMED).map((prefix) => note(fromBase64(btoa(prefix))).catch(ignoreDenial)));
}

/**
 * @param {Uint8Array} prefix
 * @param {KeyValue[]} kvs oldest first
 * @param {Map<KeyValue, HTMLElement>} values
 */
export function queueTable(prefix, kvs, values) {
  const titles = ['Name', 'Place', 'Value', 'Lease'].map((title) => ({ title }));
  const cells = kvs.map((kv, at) => {
    const [key, lease] = [fromBase64(kv.key), leaseId(kv.lease ?? '0')];
    return [
      h('a', { href: keyLink(key), class: 'key' }, show(key.slice(prefix.length)) || '(empty name)'),
      at === 0 ? h('b', {}, '1: holds the lock or leads') : `${at + 1}: waits`,
      values.get(kv),
      kv.lease ? h('a', { href: leaseLink(lease), class: 'key' }, lease) : 'none',
      kv.create_revision,
    ];
  });
  return table('Queue', [...titles, { title: 'Created at revision', kind: 'number' }], cells);
}
