// Keys by a part of their name. The server looks at a bounded number of keys for each request.

import { post } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { h, problem, replace, table } from './dom.js';
import { bytes, count, counted } from './format.js';
import { keyLink } from './links.js';

/** The requests of one click. */
const REQUESTS = 10;
/** The keys after which a click ends. */
const PAGE = 200;

/**
 * Shows the keys below a prefix whose names contain `part`.
 * @param {HTMLElement} place
 * @param {Uint8Array} prefix
 * @param {Uint8Array} part
 * @param {AbortSignal} signal
 */
export function search(place, prefix, part, signal) {
  /** @type {{ key: string, revision: number, size: number }[]} */
  const found = [];
  /** @type {string | undefined} */
  let after;
  const step = async () => {
    const wanted = found.length + PAGE;
    for (let request = 0; request < REQUESTS && found.length < wanted && (request === 0 || after); request++) {
      const page = await post('/api/search', { key: toBase64(prefix), part: toBase64(part), after }, signal);
      found.push(...page.keys);
      after = page.next ?? undefined;
    }
    const number = /** @type {const} */ ('number');
    const columns = [{ title: 'Name' }, { title: 'Size', kind: number }, { title: 'Revision', kind: number }];
    const rows = found.map(({ key, revision, size }) => [
      h('a', { class: 'key', href: keyLink(fromBase64(key)) }, show(fromBase64(key))),
      bytes(size),
      count(revision),
    ]);
    const sum = `${counted(found.length, 'key')} with ${show(part)}${after ? ' so far' : ''}`;
    replace(
      place,
      h('p', { class: 'sum', role: 'status' }, sum),
      found.length > 0 && table('Found', columns, rows),
      after !== undefined && h('button', { type: 'button', onclick: more, 'data-focus': 'on' }, 'Search on'),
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
