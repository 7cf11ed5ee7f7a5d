// Who uses the store: the largest key prefixes, and the busiest prefixes, users and clients of the last seconds.

import { get, Refused } from './api.js';
import { fromBase64, short, show, visible } from './bytes.js';
import { h, replace, table } from './dom.js';
import { bytes, count, rate } from './format.js';
import { folderLink } from './links.js';

/** @typedef {{ name: string, countedMs: number, reads: number, writes: number, others: number, events: number, bytes: number }} Row */
/** @typedef {{ countedMs: number, prefixes: Row[], users: Row[], clients: Row[] }} Busiest */
/** @typedef {{ prefix: string, isRest: boolean, bytes: number, liveBytes: number, keys: number }} Largest */

const SHOWN = 10;
/** The largest prefixes change slowly, and take the server more work. */
const PAUSE = 60_000;

/**
 * @param {string} name in base64
 * @param {string} none what an empty one is called
 */
function prefix(name, none) {
  const text = show(fromBase64(name));
  return h('a', { href: folderLink(fromBase64(name)), class: 'key', title: whole(text) }, short(text) || none);
}

/**
 * What the pointer shows of a name that is cut.
 * @param {string} text
 */
const whole = (text) => short(text) !== text && text;

/** @param {string} name */
const user = (name) => h('span', { class: 'key', title: whole(visible(name)) }, short(visible(name)));

/** @param {string} name in base64 */
const requested = (name) => prefix(name, '(no common prefix)');

const LARGEST = [
  { title: 'Prefix' },
  { title: 'All versions', kind: /** @type {const} */ ('number') },
  { title: 'Latest versions', kind: /** @type {const} */ ('number') },
  { title: 'Keys', kind: /** @type {const} */ ('number') },
];

/** @param {Largest[]} rows */
function largest(rows) {
  const name = /** @param {Largest} row */ (row) =>
    row.isRest && row.prefix
      ? h('span', {}, prefix(row.prefix, ''), ' (keys directly below)')
      : prefix(row.prefix, '(keys without a separator)');
  const cells = rows.map((row) => [name(row), bytes(row.bytes), bytes(row.liveBytes), count(row.keys)]);
  return card('Largest prefixes', table('Largest prefixes', LARGEST, cells));
}

/**
 * @param {string} title
 * @param {string} column
 * @param {(name: string) => Node | string} named
 * @param {Row[]} rows
 * @param {Row[]} before
 * @param {number} seconds
 */
function busiest(title, column, named, rows, before, seconds) {
  const known = new Map(before.map((row) => [row.name, row]));
  const rates = rows.map((row) => {
    const last = known.get(row.name);
    // One that has been counted for a shorter time than before has begun again at zero.
    const old = last && last.countedMs <= row.countedMs ? last : undefined;
    const since = /** @param {'reads' | 'writes' | 'others' | 'events' | 'bytes'} key */ (key) =>
      Math.max(row[key] - (old?.[key] ?? 0), 0) / seconds;
    const [reads, writes, others, events] = [since('reads'), since('writes'), since('others'), since('events')];
    return { name: row.name, reads, writes, events, bytes: since('bytes'), all: reads + writes + others + events };
  });
  const busy = rates.filter((row) => row.all > 0).sort((a, b) => b.all - a.all);
  const numbers = ['Reads', 'Writes', 'Events', 'Bytes'];
  const columns = [{ title: column }, ...numbers.map((title) => ({ title, kind: /** @type {const} */ ('number') }))];
  const cells = busy
    .slice(0, SHOWN)
    .map((row) => [named(row.name), rate(row.reads), rate(row.writes), rate(row.events), `${bytes(row.bytes)}/s`]);
  return busy.length > 0 && card(title, table(title, columns, cells));
}

/**
 * @param {string} title
 * @param {Node} content
 */
const card = (title, content) => h('section', { class: 'card' }, h('h2', {}, title), content);

/**
 * Shows the tables to users who may see them.
 * @param {HTMLElement} sizePlace for the largest prefixes, which are those of the cluster
 * @param {HTMLElement} loadPlace for the requests to this member
 * @param {AbortSignal} signal
 * @returns {Promise<() => Promise<void>>} what brings them up to date
 */
export async function top(sizePlace, loadPlace, signal) {
  /** @type {Busiest | undefined} */
  let before;
  /** @type {Largest[]} */
  let sizes = [];
  let measured = Number.NEGATIVE_INFINITY;
  const load = async () => {
    if (performance.now() - measured > PAUSE) {
      sizes = await get('/api/usage', signal);
      measured = performance.now();
    }
    /** @type {Busiest} */
    const now = await get('/api/top', signal);
    // A member that has started anew counts from zero.
    const old = before && before.countedMs < now.countedMs ? before : undefined;
    const seconds = Math.max(now.countedMs - (old?.countedMs ?? 0), 1) / 1000;
    before = now;
    replace(sizePlace, sizes.length > 0 && largest(sizes));
    replace(
      loadPlace,
      busiest('Busiest prefixes', 'Prefix', requested, now.prefixes, old?.prefixes ?? [], seconds),
      busiest('Busiest users', 'User', user, now.users, old?.users ?? [], seconds),
      busiest('Busiest clients', 'Address', String, now.clients, old?.clients ?? [], seconds),
    );
  };
  const tryLoad = () =>
    load().catch((error) => {
      if (!(error instanceof Refused) || error.needsLogin) {
        throw error;
      }
    });
  await tryLoad();
  return tryLoad;
}
