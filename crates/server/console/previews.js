// The beginnings of values in the list of keys and in a history. The server cuts the values, and hides Secrets.

import { post } from './api.js';
import { asEditable, fromBase64, show, visible } from './bytes.js';
import { h } from './dom.js';

/** @typedef {Pick<import('./watch.js').KeyValue, 'key' | 'mod_revision'>} KeyValue */
/** @typedef {{ label?: string, start?: string, isCut?: boolean } | null} Preview `start` is in base64 */

/** The most keys that the server accepts in one request. */
const BATCH = 200;
/** The most characters that are shown of a value. */
const LENGTH = 80;

/** @param {KeyValue} kv */
const versionOf = (kv) => `${kv.mod_revision} ${kv.key}`;

/** The previews of one list. When the list is refreshed, only the values that have changed are read again. */
export class Previews {
  /** @type {Map<string, HTMLElement>} */
  #cells = new Map();

  /**
   * Returns a table cell for each key, and fills the new cells in the background.
   * @template {KeyValue} T
   * @param {T[]} kvs
   * @param {AbortSignal} signal
   */
  cells(kvs, signal) {
    const old = this.#cells;
    const cells = new Map(kvs.map((kv) => [kv, old.get(versionOf(kv)) ?? h('span', { class: 'key preview' })]));
    this.#cells = new Map([...cells].map(([kv, cell]) => [versionOf(kv), cell]));
    const missing = [...cells].filter(([kv]) => !old.has(versionOf(kv)));
    // The list is useful without previews, so a failure only leaves the cells empty.
    fill(missing, signal).catch(() => {});
    return cells;
  }
}

/**
 * @param {[KeyValue, HTMLElement][]} cells
 * @param {AbortSignal} signal
 */
async function fill(cells, signal) {
  while (cells.length > 0) {
    const batch = cells.slice(0, BATCH).map(([kv]) => kv);
    const request = { keys: batch.map((kv) => kv.key), revisions: batch.map((kv) => Number(kv.mod_revision)) };
    /** @type {Preview[]} */
    const previews = await post('/api/previews', request, signal);
    // The server answers only for the first keys if their values are large.
    for (const [at, [, cell]] of cells.splice(0, previews.length).entries()) {
      cell.textContent = describe(previews[at]);
    }
  }
}

/** @param {Preview} preview */
function describe(preview) {
  if (!preview) {
    return '';
  }
  if (preview.label !== undefined) {
    return `(${visible(preview.label)})`;
  }
  const start = fromBase64(preview.start);
  // The cut may have split a character or a CRLF.
  const ends = preview.isCut ? [0, 1, 2, 3] : [0];
  const editable = ends.map((back) => asEditable(start.subarray(0, start.length - back))).find(Boolean);
  const letters = [...(editable?.text.replace(/[\n\t ]+/g, ' ') ?? show(start))];
  const isCut = preview.isCut || letters.length > LENGTH;
  return letters.slice(0, LENGTH).join('') + (isCut ? '…' : '') || '(empty)';
}
