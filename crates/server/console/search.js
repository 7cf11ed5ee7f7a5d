// Keys by a part of their name. The server looks at a bounded number of keys for each request.

import { post } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { h, table } from './dom.js';
import { bytes, counted } from './format.js';
import { keyLink } from './links.js';
import { holderNotes } from './queue.js';

/** @typedef {import('./permissions.js').Range} Range */

/** The most requests for one page of results. */
const REQUESTS = 10;
/** The keys of one page of results. */
const PAGE = 200;

/**
 * Finds the keys of some ranges whose names contain `part`: those that exist, or the deleted ones.
 * @param {{ ranges: Range[], part?: Uint8Array, deleted?: boolean }} query
 * @param {number} pages
 * @param {AbortSignal} signal
 * @returns {Promise<import('./keys.js').Content>}
 */
export async function search({ ranges, part = new Uint8Array(), deleted = false }, pages, signal) {
  /** @type {{ key: string, revision: number, size?: number }[]} */
  const found = [];
  /** @type {string | undefined} */
  let after;
  let at = 0;
  for (let request = 0; request < pages * REQUESTS && found.length < pages * PAGE && at < ranges.length; request++) {
    const page = await post('/api/search', { ...ranges[at], part: toBase64(part), after, deleted }, signal);
    found.push(...page.keys);
    after = page.next ?? undefined;
    at += after ? 0 : 1;
  }
  const number = /** @type {const} */ ('number');
  const columns = [{ title: 'Name' }, { title: 'Stored size', kind: number }, { title: 'Revision', kind: number }];
  const rows = found.map(({ key, revision, size }) => [
    h('a', { class: 'key', href: keyLink(fromBase64(key)) }, show(fromBase64(key))),
    size === undefined ? 'deleted' : bytes(size),
    String(revision),
  ]);
  const hasMore = at < ranges.length;
  const keys = counted(found.length, deleted ? 'deleted key' : 'key');
  return {
    sum: `${keys}${part.length ? ` with ${show(part)}` : ''}${hasMore ? ' so far' : ''}`,
    parts: [
      part.length > 0 && h('p', { class: 'sum' }, 'The search is case-sensitive.'),
      ...(deleted
        ? [await compactionNote(ranges, signal)]
        : await holderNotes(
            found.map(({ key }) => key),
            signal,
          )),
      rows.length > 0 && table('Found', columns, rows),
    ],
    more: hasMore && 'Search on',
  };
}

/**
 * Says which deletions a compaction has removed from the history.
 * @param {Range[]} ranges
 * @param {AbortSignal} signal
 */
async function compactionNote([range], signal) {
  // The versions of any readable key come with the compact revision.
  const revision = range ? (await post('/api/versions', { key: range.key }, signal)).compactRevision : 0;
  const text = `The history up to revision ${revision} is compacted. Keys that were deleted by then are not listed.`;
  return revision > 0 && h('p', { class: 'sum' }, text);
}
