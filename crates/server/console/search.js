// Keys by a part of their name. The server looks at a bounded number of keys for each request.

import { post } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { h, problem, replace, table } from './dom.js';
import { bytes, counted } from './format.js';
import { keyLink } from './links.js';

/** The requests of one click. */
const REQUESTS = 10;
/** The keys after which a click ends. */
const PAGE = 200;

/**
 * Shows the keys of some ranges whose names contain `part`: those that exist, or the deleted ones.
 * @param {HTMLElement} place
 * @param {{ ranges: import('./permissions.js').Range[], part?: Uint8Array, deleted?: boolean }} query
 * @param {AbortSignal} signal
 */
export function search(place, { ranges, part = new Uint8Array(), deleted = false }, signal) {
  /** @type {{ key: string, revision: number, size?: number }[]} */
  const found = [];
  /** @type {string | undefined} */
  let after;
  let at = 0;
  const step = async () => {
    const wanted = found.length + PAGE;
    for (let request = 0; request < REQUESTS && found.length < wanted && at < ranges.length; request++) {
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
    const sum = `${keys}${part.length ? ` with ${show(part)}` : ''}${hasMore ? ' so far' : ''}`;
    replace(
      place,
      h('p', { class: 'sum', role: 'status' }, sum),
      found.length > 0 && table('Found', columns, rows),
      hasMore && h('button', { type: 'button', onclick: more, 'data-focus': 'on' }, 'Search on'),
    );
  };
  let isBusy = false;
  const more = async () => {
    if (!isBusy) {
      isBusy = true;
      await step().catch((error) => signal.aborted || replace(place, problem(error)));
      isBusy = false;
    }
  };
  more();
}
