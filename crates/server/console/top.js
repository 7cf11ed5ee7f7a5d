// Who uses the store: the largest key prefixes, and the busiest prefixes, users and clients of the last seconds.

import { get, Refused } from './api.js';
import { fromBase64, short, show, visible } from './bytes.js';
import { h, replace, table } from './dom.js';
import { ago, asOf, bytes, count, millis, rate } from './format.js';
import { folderLink } from './links.js';

/** @typedef {'reads' | 'writes' | 'others' | 'events' | 'bytes' | 'timeUs'} Counter */
/** @typedef {Record<Counter, number> & { name: string, countedMs: number, connections: number, watchers: number }} Row */
/** @typedef {{ countedMs: number, prefixes: Row[], users: Row[], clients: Row[] }} Busiest */
/** @typedef {{ prefix: string, isRest: boolean, bytes: number, liveBytes: number, keys: number }} Largest */

const SHOWN = 10;
/** The clients with the most watchers or connections that are shown even if they are not among the busiest. */
const HOLDERS = 3;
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
  return card('Largest prefixes', asOf(), table('Largest prefixes', LARGEST, cells));
}

/**
 * The rates between two samples, highest first.
 * @param {Row[]} rows
 * @param {Row[]} before
 * @param {number} seconds
 */
function rates(rows, before, seconds) {
  const known = new Map(before.map((row) => [row.name, row]));
  const all = rows.map((row) => {
    const last = known.get(row.name);
    // One that has been counted for a shorter time than before has begun again at zero.
    const old = last && last.countedMs <= row.countedMs ? last : undefined;
    const of = /** @param {Counter} key */ (key) => Math.max(row[key] - (old?.[key] ?? 0), 0) / seconds;
    return { ...row, of, total: of('reads') + of('writes') + of('others') + of('events') };
  });
  return all.sort((a, b) => b.total - a.total);
}

/**
 * @param {{ title: string, column: string, named: (name: string) => Node | string, areClients: boolean }} kind
 *   only clients hold connections and watchers
 * @param {ReturnType<typeof rates>} rows
 * @param {string} period
 */
function busiest({ title, column, named, areClients }, rows, period) {
  const most = /** @param {'total' | 'watchers' | 'connections'} key @param {number} length */ (key, length) =>
    rows
      .filter((row) => row[key] > 0)
      .sort((a, b) => b[key] - a[key])
      .slice(0, length);
  const shown = new Set([...most('total', SHOWN), ...most('watchers', HOLDERS), ...most('connections', HOLDERS)]);
  const held = areClients ? ['Connections', 'Watchers'] : [];
  const numbers = ['Total', 'Reads', 'Writes', 'Other', 'Events', 'Bytes', 'Time', ...held];
  const columns = [{ title: column }, ...numbers.map((title) => ({ title, kind: /** @type {const} */ ('number') }))];
  const cells = [...shown].map(({ name, total, of, connections, watchers }) => [
    h('div', { class: 'wrap' }, named(name)),
    ...[total, of('reads'), of('writes'), of('others'), of('events')].map(rate),
    `${bytes(of('bytes'))}/s`,
    `${millis(of('timeUs') / 1000)}/s`,
    count(connections),
    count(watchers),
  ]);
  const note = `${period}, sorted by the total. Other requests include lease renewals.`;
  return cells.length > 0 && card(title, note, h('div', { class: 'loads' }, table(title, columns, cells)));
}

const KINDS = /** @type {const} */ ([
  { list: 'prefixes', title: 'Busiest prefixes', column: 'Prefix', named: requested, areClients: false },
  { list: 'users', title: 'Busiest users', column: 'User', named: user, areClients: true },
  { list: 'clients', title: 'Busiest clients', column: 'Address', named: String, areClients: true },
]);

/**
 * @param {string} title
 * @param {string} note
 * @param {Node} content
 */
const card = (title, note, content) =>
  h('section', { class: 'card' }, h('h2', {}, title), h('small', {}, note), content);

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
  let measured = Number.NEGATIVE_INFINITY;
  const load = async () => {
    if (performance.now() - measured > PAUSE) {
      /** @type {Largest[]} */
      const sizes = await get('/api/usage', signal);
      measured = performance.now();
      replace(sizePlace, sizes.length > 0 && largest(sizes));
    }
    /** @type {Busiest} */
    const now = await get('/api/top', signal);
    // A member that has started anew counts from zero.
    const old = before && before.countedMs < now.countedMs ? before : undefined;
    const seconds = Math.max(now.countedMs - (old?.countedMs ?? 0), 1) / 1000;
    before = now;
    const span = ago(Math.max(Math.round(seconds), 1) * 1000);
    const period = old ? `Averages of the last ${span}` : `Averages since this member started, ${span} ago`;
    replace(
      loadPlace,
      ...KINDS.map((kind) => busiest(kind, rates(now[kind.list], old?.[kind.list] ?? [], seconds), period)),
    );
  };
  const tryLoad = () =>
    load().catch((error) => {
      if (!(error instanceof Refused) || error.needsLogin) {
        throw error;
      }
      // The last rates must not pass for current ones.
      replace(loadPlace);
    });
  await tryLoad();
  return tryLoad;
}
