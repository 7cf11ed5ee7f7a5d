// The versions of a key since the last compaction: the value of each, the difference between two, and putting one back.

import { call, post } from './api.js';
import { fromBase64, toBase64 } from './bytes.js';
import { h, moreButton, problem, replace, table } from './dom.js';
import { bytes } from './format.js';
import { pagesOf, remember } from './links.js';
import { whenChanged } from './poll.js';
import { Previews } from './previews.js';
import { difference, valueCard } from './value.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {{ revision: number, version: number | null, size: number | null }} Version `null` for a deletion */
/** @typedef {{ versions: Version[], hasMore: boolean, compactRevision: number }} Versions */

/**
 * Reads a key as it was at a revision. Returns nothing for a deletion.
 * @param {Uint8Array} key
 * @param {number} revision
 * @param {AbortSignal} signal
 * @returns {Promise<KeyValue | undefined>}
 */
async function read(key, revision, signal) {
  // There may have been a compaction since the list was read.
  const page = await post('/api/versions', { key: toBase64(key), until: revision }, signal);
  if (page.versions[0]?.revision !== revision) {
    const why = revision <= page.compactRevision ? 'is compacted' : 'does not exist';
    throw new Error(`The version of revision ${revision} ${why}.`);
  }
  // The oldest version may have been written before the compact revision.
  const request = { key: toBase64(key), revision: Math.max(revision, page.compactRevision), serializable: true };
  return (await call('kv/range', request, signal)).kvs?.[0];
}

/**
 * Reads the newest pages of a key's versions.
 * @param {Uint8Array} key
 * @param {number} pages
 * @param {AbortSignal} signal
 * @returns {Promise<Versions>}
 */
async function readVersions(key, pages, signal) {
  /** @type {Version[]} */
  const versions = [];
  for (let left = pages - 1; ; left--) {
    const until = versions.length ? versions[versions.length - 1].revision - 1 : undefined;
    const page = await post('/api/versions', { key: toBase64(key), until }, signal);
    versions.push(...page.versions);
    if (left === 0 || !page.hasMore) {
      return { ...page, versions };
    }
  }
}

/**
 * What a compaction may have removed from a complete list. Even a key's creation can follow a deletion that is gone.
 * @param {Version[]} versions
 * @param {number} compacted
 */
function compactionNote(versions, compacted) {
  if (compacted <= 0) {
    return false;
  }
  if (versions.at(-1)?.version === 1) {
    return `The history up to revision ${compacted} is compacted. If this key existed earlier, those versions are gone.`;
  }
  return versions.length
    ? `Versions that ended before revision ${compacted} are compacted.`
    : `The history up to revision ${compacted} is compacted. If this key was deleted by then, no version of it is left.`;
}

/**
 * @param {Version[]} versions
 * @param {HTMLElement[]} values the preview of each version
 * @param {(revision: number) => void} view
 */
function versionTable(versions, values, view) {
  const number = /** @type {const} */ ('number');
  const columns = [
    { title: 'Revision' },
    { title: 'Value' },
    { title: 'Version', kind: number },
    { title: 'Stored size', kind: number },
    { title: '', kind: /** @type {const} */ ('action') },
  ];
  const rows = versions.map(({ revision, version, size }, at) => {
    const open = h('button', { type: 'button', onclick: () => view(revision), 'data-focus': revision }, 'View');
    return [String(revision), ...(size === null ? ['deleted'] : [values[at], version, bytes(size), open])];
  });
  return table('History', columns, rows);
}

/**
 * A choice among the versions. It follows new versions until the user has chosen a revision.
 * @param {string} id
 * @param {number} place of the version that is selected by default, counted from the newest
 * @param {number} chosen 0 if the user has not chosen
 */
function revisionChoice(id, place, chosen) {
  const onchange = () => {
    chosen = Number(select.value);
  };
  const select = h('select', { id, onchange });
  const offer = /** @param {Version[]} versions */ (versions) => {
    const revisions = new Set([...versions.map(({ revision }) => revision), ...(chosen ? [chosen] : [])]);
    replace(select, ...[...revisions].map((revision) => h('option', {}, revision)));
    select.value = String(chosen || versions[place]?.revision);
  };
  return { select, offer };
}

/**
 * The history of one key. The address holds the opened `revision`, or `from` and `to` of a comparison.
 * @param {Uint8Array} key
 * @param {URLSearchParams} options
 * @param {AbortSignal} signal
 * @param {{ refresh: () => Promise<void>, beginPutBack?: () => (old: KeyValue) => Promise<boolean> }} page
 *   the page polls with `read` and `draw`. `beginPutBack`, for a user who may write the key, notes the current version
 */
export function keyHistory(key, options, signal, { refresh, beginPutBack }) {
  const option = /** @param {string} name */ (name) => Number.parseInt(options.get(name) ?? '', 10) || 0;
  /** What the user has opened below the list. */
  let opened = { revision: option('revision'), from: option('from'), to: option('to') };
  const isOpened = () => opened.revision > 0 || (opened.from > 0 && opened.to > 0);
  const [from, to] = [revisionChoice('from', 1, opened.from), revisionChoice('to', 0, opened.to)];
  const onsubmit = /** @param {Event} event */ (event) => {
    event.preventDefault();
    open({ from: Number(from.select.value), to: Number(to.select.value) });
  };
  const compare = h(
    'form',
    { class: 'bar', onsubmit },
    h('label', { for: 'from' }, 'From'),
    from.select,
    h('label', { for: 'to' }, 'to'),
    to.select,
    h('button', {}, 'Compare'),
  );
  const list = h('div', { class: 'rows changes' });
  const note = h('div', {});
  const detail = h('div', { class: 'view' });
  const standing = h('p', { class: 'note' });
  const element = h(
    'section',
    { class: 'card view', hidden: true },
    h('h2', {}, 'History'),
    list,
    note,
    compare,
    detail,
  );

  /** @type {Versions | undefined} */
  let known;
  /** The revision whose value is shown below the list. */
  let shown = 0;
  const drawStanding = () => {
    const { versions = [], hasMore = true } = known ?? {};
    const isGone = !hasMore && !versions.some(({ revision }) => revision === shown);
    standing.hidden = versions[0]?.revision === shown;
    replace(
      standing,
      'This is not the current version.',
      isGone && ' A compaction has removed this version meanwhile.',
    );
  };
  const valueParts = /** @param {number} revision */ async (revision) => {
    const putBack = beginPutBack?.();
    const kv = await read(key, revision, signal);
    if (!kv) {
      return [h('p', {}, `The key was deleted at revision ${revision}.`)];
    }
    const onclick = async () => putBack && (await putBack(kv)) && open({});
    return [
      h('h3', {}, `The value of revision ${revision}`),
      standing,
      valueCard(key, fromBase64(kv.value), { form: '', reveal: false }),
      putBack && h('button', { type: 'button', onclick }, 'Put back'),
    ];
  };
  const differenceParts = /** @param {number} a @param {number} b */ async (a, b) => {
    const kvs = await Promise.all([a, b].map((revision) => read(key, revision, signal)));
    const [before, value] = kvs.map((kv) => kv && (kv.value ?? ''));
    return [h('h3', {}, `From revision ${a} to ${b}`), difference(key, before, value)];
  };
  let draws = 0;
  /** @param {number} [fallback] the revision to show if the user has opened nothing */
  const drawDetail = async (fallback) => {
    const [asked, number] = [opened, ++draws];
    const revision = isOpened() ? asked.revision : fallback;
    const parts = revision
      ? valueParts(revision)
      : isOpened()
        ? differenceParts(asked.from, asked.to)
        : Promise.resolve([]);
    const children = await parts.catch((error) => [problem(error)]);
    if (number === draws) {
      shown = revision ?? 0;
      drawStanding();
      replace(detail, ...children);
    }
  };
  /** @param {Partial<typeof opened>} wanted */
  const open = async (wanted) => {
    opened = { revision: 0, from: 0, to: 0, ...wanted };
    signal.aborted || remember(opened);
    await drawDetail();
    isOpened() && detail.scrollIntoView({ block: 'nearest' });
  };

  const previews = new Previews();
  let pages = pagesOf(options);
  const older = () => {
    remember({ pages: ++pages });
    return refresh();
  };
  /** The revision whose value is shown because the key is deleted. */
  let lastValue = 0;
  let drawn = Promise.resolve();
  const draw = whenChanged((/** @type {Versions} */ now) => {
    known = now;
    const { versions, hasMore, compactRevision } = now;
    const kvs = versions.map(({ revision }) => ({ key: toBase64(key), mod_revision: String(revision) }));
    const values = [...previews.cells(kvs, signal).values()];
    replace(
      list,
      versions.length > 0 && versionTable(versions, values, (revision) => open({ revision })),
      hasMore && moreButton('Show older', list, older),
    );
    const missing = !hasMore && compactionNote(versions, compactRevision);
    replace(note, missing && h('p', { class: 'sum' }, missing));
    from.offer(versions);
    to.offer(versions);
    compare.hidden = versions.length < 2;
    element.hidden = versions.length === 0 && !missing && !isOpened();
    drawStanding();
    // A key that is deleted shows its last value.
    const last = versions[0]?.size === null ? (versions[1]?.revision ?? 0) : 0;
    if (isOpened() ? draws === 0 : last !== lastValue) {
      drawn = drawDetail(last);
    }
    lastValue = last;
  });
  return {
    element,
    read: /** @param {AbortSignal} signal */ (signal) => readVersions(key, pages, signal),
    draw,
    /** Resolves to the element with the version or the comparison that the address names, once it is drawn. */
    opened: () => drawn.then(() => isOpened() && detail),
  };
}
