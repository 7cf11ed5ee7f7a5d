// What the user's roles allow, so that a page offers only what can succeed. The server checks each request itself.

import { get } from './api.js';
import { endOf, toBase64 } from './bytes.js';

/** @typedef {import('./main.js').Session} Session */
/** @typedef {import('./users.js').Grant} Grant */
/** @typedef {{ key: string, end: string }} Range in base64, as in the API */

/** Keys are compared as strings with a character for each byte. This one is above them all. */
const TOP = '\u0100';

/**
 * @param {Session} session
 * @param {AbortSignal} signal
 * @returns {Promise<Grant[]>}
 */
export async function grants(session, signal) {
  if (!session.user || session.isAdmin) {
    return [{ read: true, write: session.isAdmin, key: btoa('\0'), rangeEnd: btoa('\0') }];
  }
  /** @type {import('./users.js').Users} */
  const { roles } = await get('/api/users', signal);
  return roles.flatMap((role) => role.permissions);
}

/** @param {{ key: string, rangeEnd: string }} range */
function bounds({ key, rangeEnd }) {
  const [start, end] = [atob(key), atob(rangeEnd)];
  return [start || '\0', end === '\0' ? TOP : end || `${start}\0`];
}

/**
 * @param {Grant[]} grants
 * @param {Uint8Array} key
 */
export function mayWrite(grants, key) {
  const name = atob(toBase64(key));
  const writable = grants.filter((grant) => grant.write).map(bounds);
  return writable.some(([start, end]) => start <= name && name < end);
}

/**
 * Whether all keys with a prefix may be read.
 * @param {Grant[]} grants
 * @param {Uint8Array} prefix
 */
export function mayRead(grants, prefix) {
  const [start, end] = bounds({ key: toBase64(prefix), rangeEnd: toBase64(endOf(prefix)) });
  const ranges = readable(grants, prefix).map(({ key, end }) => bounds({ key, rangeEnd: end }));
  return ranges.at(-1)?.[1] === end && ranges.every(([from], at) => from === (ranges[at - 1]?.[1] ?? start));
}

/**
 * The parts of a prefix that may be read, in order and without overlaps.
 * @param {Grant[]} grants
 * @param {Uint8Array} prefix
 * @returns {Range[]}
 */
export function readable(grants, prefix) {
  let [next, last] = bounds({ key: toBase64(prefix), rangeEnd: toBase64(endOf(prefix)) });
  const all = grants.filter((grant) => grant.read).map(bounds);
  const ranges = [];
  for (const [start, end] of all.sort(([a], [b]) => (a < b ? -1 : 1))) {
    const [from, to] = [[start, next].sort()[1], [end, last].sort()[0]];
    if (from < to) {
      ranges.push({ key: btoa(from), end: btoa(to === TOP ? '\0' : to) });
      next = to;
    }
  }
  return ranges;
}
