// The versions of a key since the last compaction: the value of each, the difference between two, and putting one back.

import { call, post } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { confirm, h, problem, replace, table } from './dom.js';
import { bytes } from './format.js';
import { Previews } from './previews.js';
import { difference, valueCard } from './value.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {{ revision: number, version: number | null, size: number | null }} Version `null` for a deletion */

/**
 * The history of one key.
 * @param {Uint8Array} key
 * @param {AbortSignal} signal
 * @param {((old: KeyValue) => Promise<void>) | null} putBack for a user who may write the key
 */
export function keyHistory(key, signal, putBack) {
  const list = h('div', { class: 'rows changes' });
  const compare = h('form', { class: 'bar', onsubmit: (event) => showDifference(event) });
  const detail = h('div', { class: 'view' });
  const element = h('section', { class: 'card view', hidden: true }, h('h2', {}, 'History'), list, compare, detail);
  const [from, to] = [h('select', { id: 'from' }), h('select', { id: 'to' })];
  /** @type {Version[]} */
  let versions = [];
  let compacted = 0;
  const previews = new Previews();
  const fail = /** @param {unknown} error */ (error) => signal.aborted || replace(detail, problem(error));

  /**
   * Reads the key as it was at a revision. Returns nothing for a deletion.
   * @param {number} revision
   */
  const read = async (revision) => {
    // There may have been a compaction since the list was read.
    const page = await post('/api/versions', { key: toBase64(key), until: revision }, signal);
    if (page.versions[0]?.revision !== revision) {
      throw new Error(`The version of revision ${revision} is compacted.`);
    }
    // The oldest version may have been written before the compact revision.
    const request = { key: toBase64(key), revision: Math.max(revision, page.compactRevision), serializable: true };
    return (await call('kv/range', request, signal)).kvs?.[0];
  };
  const readValue = /** @param {number} revision */ async (revision) => {
    const kv = await read(revision);
    return kv && (kv.value ?? '');
  };
  const showValue = /** @param {number} revision */ async (revision) => {
    const kv = await read(revision);
    const write = async () => {
      if (await confirm(`Put back the value of revision ${revision}?`, show(key), 'Put back')) {
        await putBack?.(kv).then(() => replace(detail), fail);
      }
    };
    replace(
      detail,
      h('h3', {}, `The value of revision ${revision}`),
      valueCard(key, fromBase64(kv?.value), { form: '', reveal: false }),
      putBack && h('button', { type: 'button', onclick: write }, 'Put back'),
    );
  };
  const showDifference = /** @param {Event} event */ (event) => {
    event.preventDefault();
    const [a, b] = [Number(from.value), Number(to.value)];
    Promise.all([readValue(a), readValue(b)]).then(([before, value]) => {
      replace(detail, h('h3', {}, `From revision ${a} to ${b}`), difference(key, before, value));
    }, fail);
  };
  const draw = /** @param {boolean} hasMore */ (hasMore) => {
    const number = /** @type {const} */ ('number');
    const action = /** @type {const} */ ('action');
    const columns = [
      { title: 'Revision' },
      { title: 'Value' },
      { title: 'Version', kind: number },
      { title: 'Stored size', kind: number },
      { title: '', kind: action },
    ];
    const kvs = versions.map(({ revision }) => ({ key: toBase64(key), mod_revision: String(revision) }));
    const values = previews.cells(kvs, signal);
    const rows = versions.map(({ revision, version, size }, at) => {
      const onclick = () => showValue(revision).catch(fail);
      const open = h('button', { type: 'button', onclick, 'data-focus': revision }, 'View');
      const cells = size === null ? ['deleted'] : [values.get(kvs[at]), version, bytes(size), open];
      return [String(revision), ...cells];
    });
    const older = () => load((versions.at(-1)?.revision ?? 0) - 1).catch(fail);
    replace(
      list,
      table('History', columns, rows),
      hasMore && h('button', { type: 'button', onclick: older, 'data-focus': 'older' }, 'Show older'),
      !hasMore &&
        compacted > 0 &&
        h('p', { class: 'sum' }, `Versions that ended before revision ${compacted} are compacted.`),
    );
    for (const [at, select] of [to, from].entries()) {
      const chosen = select.selectedIndex > at || (at === 1 && select.selectedIndex === 0) ? select.value : '';
      replace(select, ...versions.map(({ revision }) => h('option', { value: revision }, String(revision))));
      select.selectedIndex = Math.max(
        versions.findIndex(({ revision }) => String(revision) === chosen),
        -1,
      );
      if (select.selectedIndex < 0) {
        select.selectedIndex = at;
      }
    }
    compare.hidden = versions.length < 2;
    element.hidden = versions.length === 0;
  };
  compare.append(
    h('label', { for: 'from' }, 'From'),
    from,
    h('label', { for: 'to' }, 'to'),
    to,
    h('button', {}, 'Compare'),
  );

  /** @param {number} [until] the newest revision of a further page */
  const load = async (until) => {
    const page = await post('/api/versions', { key: toBase64(key), until }, signal);
    versions = until === undefined ? page.versions : [...versions, ...page.versions];
    compacted = page.compactRevision;
    draw(page.hasMore);
  };
  let wasDeleted = false;
  /** Reads the list again. A key that is deleted shows its last value. */
  const refresh = async () => {
    await load();
    const isDeleted = versions[0]?.size === null;
    if (isDeleted && !wasDeleted && versions[1]) {
      await showValue(versions[1].revision);
    }
    wasDeleted = isDeleted;
  };
  return { element, refresh: () => refresh().catch(fail) };
}
