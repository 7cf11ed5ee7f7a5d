// The beginnings of values in the list of keys and in a history. The server cuts the values, and hides Secrets.

import { post } from './api.js';
import { asEditable, fromBase64, show, visible } from './bytes.js';
import { h } from './dom.js';

/** @typedef {Pick<import('./watch.js').KeyValue, 'key' | 'mod_revision'>} KeyValue */
/** @typedef {{ label?: string, start?: string, isCut?: boolean } | null} Preview `start` is in base64 */
/** @typedef {{ kv: KeyValue, isAsked: boolean, text?: string, cell?: HTMLElement }} Entry */

/** The most keys that the server accepts in one request. */
const BATCH = 200;
/** The most characters that are shown of a value. */
const LENGTH = 80;

/** @param {KeyValue} kv */
const versionOf = (kv) => `${kv.mod_revision} ${kv.key}`;

/** The previews of one list. When the list is refreshed, only the values that have changed are read again. */
export class Previews {
  /** @type {Map<string, Entry>} */
  #entries = new Map();

  /**
   * Returns a table cell for each key, and fills the new cells in the background.
   * @template {KeyValue} T
   * @param {T[]} kvs
   * @param {AbortSignal} signal
   */
  cells(kvs, signal) {
    const entries = kvs.map((kv) => this.#entries.get(versionOf(kv)) ?? { kv, isAsked: false });
    this.#entries = new Map(entries.map((entry) => [versionOf(entry.kv), entry]));
    const missing = entries.filter((entry) => !entry.isAsked);
    const cells = entries.map((entry) => {
      entry.isAsked = true;
      entry.cell = h('span', { class: 'key preview' }, entry.text);
      return entry.cell;
    });
    // The list is useful without previews, so a failure only leaves the cells empty until the next refresh.
    fill([...missing], signal).catch(() => {
      for (const entry of missing) {
        entry.isAsked = entry.text !== undefined;
      }
    });
    return new Map(kvs.map((kv, at) => [kv, cells[at]]));
  }
}

/**
 * @param {Entry[]} entries
 * @param {AbortSignal} signal
 */
async function fill(entries, signal) {
  while (entries.length > 0) {
    const batch = entries.slice(0, BATCH).map(({ kv }) => kv);
    const request = { keys: batch.map((kv) => kv.key), revisions: batch.map((kv) => Number(kv.mod_revision)) };
    /** @type {Preview[]} */
    const previews = await post('/api/previews', request, signal);
    // The server answers only for the first keys if their values are large.
    for (const [at, entry] of entries.splice(0, previews.length).entries()) {
      entry.text = describe(previews[at]);
      entry.cell?.replaceChildren(entry.text);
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
