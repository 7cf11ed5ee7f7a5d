// The queues of locks and elections. Each client writes the key `NAME/LEASE`, with its lease ID in hexadecimal. The
// oldest key under `NAME/` holds the lock or leads.

import { call } from './api.js';
import { endOf, fromBase64, toBase64 } from './bytes.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */

/** The server sorts all keys of a queue for each request, so a larger folder does not count as a queue. */
export const LONGEST_QUEUE = 10_000;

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
 * @returns {Promise<{ kvs: KeyValue[], total: number }>}
 */
export async function readQueue(prefix, limit, signal) {
  const keys = { key: toBase64(prefix), range_end: toBase64(endOf(prefix)) };
  const order = { sort_target: 'CREATE', sort_order: 'ASCEND' };
  const answer = await call('kv/range', { ...keys, ...order, limit, keys_only: true, serializable: true }, signal);
  return { kvs: answer.kvs ?? [], total: Number(answer.count ?? 0) };
}
