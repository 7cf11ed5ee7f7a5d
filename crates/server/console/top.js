// Who uses this member: the busiest prefixes, users and clients of the last seconds.

import { get, ignoreDenial } from './api.js';
import { fromBase64, short, show, visible } from './bytes.js';
import { card, h, replace, table } from './dom.js';
import { ago, bytes, count, millis, rate } from './format.js';
import { folderLink, remember } from './links.js';
import { LIVE, Poll } from './poll.js';

/** @typedef {'reads' | 'writes' | 'others' | 'failed' | 'events' | 'bytes' | 'timeUs'} Counter */
/** @typedef {Record<Counter, number> & { name: string, countedMs: number, connections: number, watchers: number }} Row */
/** @typedef {{ countedMs: number, prefixes: Row[], users: Row[], clients: Row[] }} Busiest */
/** @typedef {Omit<Row, 'countedMs'> & { requests: number }} Rates */
/** @typedef {Exclude<keyof Rates, 'name'>} Measure */

const SHOWN = 10;
/** For each of these measures, the rows with the most are shown even if they are not among the first. */
const ALSO_BY = /** @type {const} */ (['requests', 'failed', 'events', 'watchers', 'connections']);
const ALSO_SHOWN = 3;

/** @type {{ measure: Measure, title: string, format: (value: number) => string, isHeld?: boolean }[]} */
const MEASURES = [
  { measure: 'requests', title: 'Requests', format: rate },
  { measure: 'reads', title: 'Reads', format: rate },
  { measure: 'writes', title: 'Writes', format: rate },
  { measure: 'others', title: 'Other', format: rate },
  { measure: 'failed', title: 'Failed', format: rate },
  { measure: 'events', title: 'Events', format: rate },
  { measure: 'bytes', title: 'Bytes', format: (value) => `${bytes(value)}/s` },
  { measure: 'timeUs', title: 'Time', format: (value) => `${millis(value / 1000)}/s` },
  { measure: 'connections', title: 'Connections', format: count, isHeld: true },
  { measure: 'watchers', title: 'Watchers', format: count, isHeld: true },
];

/**
 * @param {string} name in base64
 * @param {string} none what an empty one is called
 */
export function prefixLink(name, none) {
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
const requested = (name) => prefixLink(name, '(no common prefix)');

/**
 * The rates between two samples.
 * @param {Row[]} rows
 * @param {Row[]} before
 * @param {number} seconds
 * @returns {Rates[]}
 */
function rates(rows, before, seconds) {
  const known = new Map(before.map((row) => [row.name, row]));
  return rows.map((row) => {
    const last = known.get(row.name);
    // One that has been counted for a shorter time than before has begun again at zero.
    const old = last && last.countedMs <= row.countedMs ? last : undefined;
    const of = /** @param {Counter} key */ (key) => Math.max(row[key] - (old?.[key] ?? 0), 0) / seconds;
    const [reads, writes, others] = [of('reads'), of('writes'), of('others')];
    const rest = { failed: of('failed'), events: of('events'), bytes: of('bytes'), timeUs: of('timeUs') };
    return { ...row, ...rest, reads, writes, others, requests: reads + writes + others };
  });
}

/**
 * Nothing if no row has any load.
 * @param {(typeof KINDS)[number]} kind only clients hold connections and watchers
 * @param {Rates[]} rows
 * @param {string | null} wanted the measure to sort by
 * @param {(measure: Measure) => void} sort
 */
function busiestTable({ title, column, named, areClients }, rows, wanted, sort) {
  const measures = MEASURES.filter(({ isHeld }) => areClients || !isHeld);
  const order = measures.find(({ measure }) => measure === wanted)?.measure ?? 'requests';
  const most = /** @param {Measure} key @param {number} length */ (key, length) =>
    rows
      .filter((row) => row[key] > 0)
      .sort((a, b) => b[key] - a[key])
      .slice(0, length);
  const shown = new Set([...most(order, SHOWN), ...ALSO_BY.flatMap((key) => most(key, ALSO_SHOWN))]);
  const cells = [...shown]
    .sort((a, b) => b[order] - a[order])
    .map((row) => [
      h('div', { class: 'wrap' }, named(row.name)),
      ...measures.map(({ measure, format }) => format(row[measure])),
    ]);
  const columns = measures.map(({ measure, title }) => ({
    title,
    kind: /** @type {const} */ ('number'),
    sort: () => sort(measure),
    isSorted: measure === order,
  }));
  return cells.length > 0 && h('div', { class: 'loads' }, table(title, [{ title: column }, ...columns], cells));
}

const KINDS = /** @type {const} */ ([
  { list: 'prefixes', title: 'Busiest prefixes', column: 'Prefix', named: requested, areClients: false },
  { list: 'users', title: 'Busiest users', column: 'User', named: user, areClients: true },
  { list: 'clients', title: 'Busiest clients', column: 'Address', named: String, areClients: true },
]);

/**
 * The cards with the requests to this member. `first` resolves after their first reading.
 * @param {URLSearchParams} options `sort` is the measure to sort by
 * @param {AbortSignal} signal
 */
export function busiestCards(options, signal) {
  const contents = KINDS.map(() => h('div', {}));
  let order = options.get('sort');
  /** @type {{ now?: Busiest, old?: Busiest }} */
  let samples = {};
  const sort = /** @param {Measure} measure */ (measure) => {
    order = measure;
    remember({ sort: measure !== 'requests' && measure });
    draw();
  };
  const draw = () => {
    const { now, old } = samples;
    const seconds = Math.max((now?.countedMs ?? 0) - (old?.countedMs ?? 0), 1) / 1000;
    const span = ago(Math.max(Math.round(seconds), 1) * 1000);
    const period = old ? `Averages of the last ${span}` : `Averages since this member started, ${span} ago`;
    for (const [at, kind] of KINDS.entries()) {
      const rows = now && busiestTable(kind, rates(now[kind.list], old?.[kind.list] ?? [], seconds), order, sort);
      const note = rows
        ? h('small', {}, `${period}. Other requests include lease renewals.`)
        : h('p', { class: 'sum' }, now ? 'There are none.' : 'Only administrators see them.');
      replace(contents[at], note, rows);
      cards[at].hidden = !rows && kind.list !== 'clients';
    }
  };
  const poll = new Poll({
    signal,
    pause: LIVE,
    read: (signal) => get('/api/top', signal).catch(ignoreDenial),
    draw: (/** @type {Busiest | undefined} */ now) => {
      const before = samples.now;
      // A member that has started anew counts from zero.
      samples = { now, old: now && before && before.countedMs < now.countedMs ? before : undefined };
      draw();
    },
  });
  const cards = KINDS.map(({ title }, at) => card(title, [poll.label(contents[at], { isQuiet: true })], contents[at]));
  return { cards, first: poll.first };
}
