// What uses the space: the largest prefixes, each with its largest parts.

import { get, ignoreDenial } from './api.js';
import { fromBase64, startsWith } from './bytes.js';
import { card, h, replace, table } from './dom.js';
import { bytes, count } from './format.js';
import { Poll } from './poll.js';
import { prefixLink } from './top.js';

/** @typedef {{ bytes: number, liveBytes: number, keys: number }} Space */
/** @typedef {{ levels: (Space & { prefix: string })[][], others: Space, total: Space }} Largest */
/** @typedef {import('./dom.js').Child} Child */

/** The largest prefixes change slowly, and take the server more work. */
const PAUSE = 60_000;
/** A part of a prefix that has a smaller share of all bytes gets no row. */
const SMALLEST_PART = 0.01;

const COLUMNS = [
  { title: 'Prefix' },
  ...['All versions', 'Latest versions', 'Keys'].map((title) => ({ title, kind: /** @type {const} */ ('number') })),
];

/** @param {Child} name @param {Space} space */
const cells = (name, space) => [name, bytes(space.bytes), bytes(space.liveBytes), count(space.keys)];

/** @param {Largest} largest */
function largestTable({ levels, others, total }) {
  /** @type {(depth: number, parent: Uint8Array) => Child[][]} */
  const rows = (depth, parent) =>
    (levels[depth] ?? []).flatMap((group) => {
      const prefix = fromBase64(group.prefix);
      if (depth > 0 && (!startsWith(prefix, parent) || group.bytes < total.bytes * SMALLEST_PART)) {
        return [];
      }
      const name = h('div', { class: `depth${depth}` }, prefixLink(group.prefix, '(keys without a separator)'));
      return [cells(name, group), ...(prefix.length > 0 ? rows(depth + 1, prefix) : [])];
    });
  const rest = others.bytes > 0 ? [cells('Other prefixes', others)] : [];
  return table('Largest prefixes', COLUMNS, [...rows(0, new Uint8Array()), ...rest, cells(h('b', {}, 'Total'), total)]);
}

/**
 * The card with the largest prefixes. `first` resolves after its first reading.
 * @param {AbortSignal} signal
 */
export function largestCard(signal) {
  const content = h('div', {});
  const denied = h('p', { class: 'sum' }, 'Only users who may read all keys see them.');
  const poll = new Poll({
    signal,
    pause: PAUSE,
    isReplicated: true,
    read: (signal) => get('/api/usage', signal).catch(ignoreDenial),
    draw: (/** @type {Largest | undefined} */ largest) => replace(content, largest ? largestTable(largest) : denied),
  });
  const refresh = h('button', { type: 'button', class: 'link', onclick: () => poll.refresh() }, 'Refresh');
  const age = h('span', {}, poll.label(content, { isQuiet: true }), ' ', refresh);
  return { element: card('Largest prefixes', [age], content), first: poll.first };
}
