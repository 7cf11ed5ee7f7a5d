// The key browser: keys as folders between separators, and their changes as they come.

import { call, post, Refused, throttled } from './api.js';
import { endOf, equal, fromBase64, NO_END, parse, show, startsWith, toBase64 } from './bytes.js';
import { h, popUp, problem, replace, table } from './dom.js';
import { bytes, clock, count, counted } from './format.js';
import { folderLink, keyLink, newKeyLink, SEPARATORS, separator, setSeparator } from './links.js';
import { grants, readable } from './permissions.js';
import { Previews } from './previews.js';
import { search } from './search.js';
import { range } from './users.js';
import { difference, preview } from './value.js';
import { watch } from './watch.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {import('./watch.js').Change} Change */
/** @typedef {import('./users.js').Grant} Grant */
/** @typedef {{ name: Uint8Array, keys: number, kv?: undefined } | { name: Uint8Array, keys?: undefined, kv: KeyValue }} Row */
/** @typedef {{ rows: Row[], hasMore: boolean, total: number, revision: number }} Listing */

/** Keys read at once, and rows shown at once. */
const PAGE = 200;
/** Milliseconds between two readings of a list that keeps changing. */
const REST = 1000;
const CHANGES = 50;

/**
 * Lists what is directly in a folder. A request brings a page of keys; of a folder that goes on behind them all others
 * are skipped, so that it costs one request, however many keys it has.
 * @param {Uint8Array} prefix
 * @param {number} most rows
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function list(prefix, most, signal) {
  const end = endOf(prefix);
  const read = async (/** @type {Uint8Array} */ start) => {
    const keys = { key: toBase64(start.length ? start : NO_END), range_end: toBase64(end) };
    const answer = await call('kv/range', { ...keys, limit: PAGE, keys_only: true, serializable: true }, signal);
    const kvs = /** @type {KeyValue[]} */ (answer.kvs ?? []).map((kv) => ({ kv, key: fromBase64(kv.key) }));
    return { kvs, left: Number(answer.count ?? 0), revision: Number(answer.header.revision) };
  };
  /** @type {Row[]} */
  const rows = [];
  let page = await read(prefix);
  const { left: total, revision } = page;
  let at = 0;
  while (at < page.kvs.length) {
    const { kv, key } = page.kvs[at];
    if (rows.length === most) {
      return { rows, hasMore: true, total, revision };
    }
    // A separator that a name begins with is no folder of its own.
    const slash = key.indexOf(separator(), prefix.length + 1);
    const before = page.left - at;
    if (slash < 0) {
      rows.push({ name: key, kv });
      at++;
    } else {
      const name = key.slice(0, slash + 1);
      while (at < page.kvs.length && startsWith(page.kvs[at].key, name)) {
        at++;
      }
      if (at === page.kvs.length && page.left > at) {
        page = await read(endOf(name));
        at = 0;
      }
      // Keys may have come or gone between two requests.
      rows.push({ name, keys: Math.max(before - (page.left - at), 1) });
    }
    if (at === page.kvs.length && page.left > at) {
      page = await read(Uint8Array.of(...page.kvs[at - 1].key, 0));
      at = 0;
    }
  }
  return { rows, hasMore: false, total, revision };
}

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ argument: Uint8Array, session: import('./main.js').Session }} context
 */
export async function keys(view, signal, { argument: prefix, session }) {
  const granted = await grants(session, signal);
  // The browser's Back returns to a search.
  /** @type {{ part?: string, deleted?: boolean }} */
  const earlier = history.state ?? {};
  const field = h('input', { id: 'search', spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off' });
  const mode = h(
    'select',
    { 'aria-label': 'Search by', onchange: () => changeMode() },
    h('option', {}, 'Prefix'),
    h('option', { selected: !!earlier.part }, 'Name contains'),
  );
  const isByPrefix = () => mode.selectedIndex === 0;
  const resetField = (part = '') => {
    field.setAttribute('aria-label', mode.value);
    field.value = isByPrefix() ? show(prefix) : part;
    field.placeholder = isByPrefix() || prefix.length === 0 ? 'all keys' : `in ${show(prefix)}`;
  };
  const changeMode = () => {
    resetField();
    find();
  };
  const submit = /** @param {Event} event */ (event) => {
    event.preventDefault();
    if (!isByPrefix() || equal(parse(field.value), prefix)) {
      return find();
    }
    location.hash = folderLink(parse(field.value));
    history.replaceState({ deleted: deleted.checked }, '');
  };
  /** @type {AbortController | null} */
  let watching = null;
  const toggle = async () => {
    live.setAttribute('aria-pressed', String(!watching));
    if (watching) {
      watching.abort();
      watching = null;
      return replace(changes);
    }
    watching = new AbortController();
    await follow(prefix, AbortSignal.any([signal, watching.signal]), changes, load);
  };
  const live = h('button', { type: 'button', 'aria-pressed': 'false', onclick: toggle }, 'Watch');
  const sum = h('p', { class: 'sum', role: 'status' });
  const rows = h('div', { id: 'keys', class: 'rows', onkeydown: step });
  const changes = h('div', {});
  const listed = h('section', { class: 'card' }, sum, rows);
  const found = h('section', { class: 'card rows', hidden: true });
  let searching = new AbortController();
  const find = () => {
    searching.abort();
    searching = new AbortController();
    const part = isByPrefix() ? '' : field.value;
    history.replaceState({ part, deleted: deleted.checked }, '');
    const isOn = part !== '' || deleted.checked;
    [found.hidden, listed.hidden] = [!isOn, isOn];
    replace(found, h('p', { class: 'sum' }, 'Searching…'));
    const query = { ranges: readable(granted, prefix), part: parse(part), deleted: deleted.checked };
    isOn && search(found, query, AbortSignal.any([signal, searching.signal]));
  };
  const deleted = h('input', { type: 'checkbox', checked: earlier.deleted, onchange: submit });
  const option = /** @param {string} one */ (one) => h('option', { selected: one.charCodeAt(0) === separator() }, one);
  const regroup = () => {
    setSeparator(separators.value);
    replace(folders, ...path(prefix));
    load();
  };
  const separators = h('select', { onchange: regroup }, ...SEPARATORS.map(option));
  const folders = h('nav', { 'aria-label': 'Folders', class: 'path' }, ...path(prefix));
  replace(
    view,
    h('h1', { class: 'hidden' }, 'Keys'),
    h(
      'form',
      { class: 'bar', role: 'search', onsubmit: submit },
      mode,
      field,
      h('button', {}, 'Search'),
      h('label', { class: 'check' }, deleted, 'Deleted keys'),
      h('label', { class: 'check' }, 'Separator', separators),
      live,
      granted.some((grant) => grant.write) && h('a', { class: 'button', href: newKeyLink(prefix) }, 'New key'),
    ),
    prefix.length > 0 && folders,
    changes,
    found,
    listed,
  );
  resetField(earlier.part);
  find();

  let most = PAGE;
  const previews = new Previews();
  const load = async () => {
    const listing = await list(prefix, most, signal);
    const sizes = await sizesOf(listing.rows, signal);
    const kvs = listing.rows.flatMap(({ kv }) => kv ?? []);
    const values = previews.cells(kvs, signal);
    const more = () => {
      most += PAGE;
      load();
    };
    replace(sum, counted(listing.total, 'key'));
    replace(
      rows,
      listing.rows.length > 0 && rowTable(prefix, listing.rows, sizes, values),
      listing.hasMore && h('button', { type: 'button', onclick: more, 'data-focus': 'more' }, 'Show more'),
    );
    return listing;
  };
  try {
    await load();
  } catch (error) {
    if (!(error instanceof Refused) || !session.user || session.isAdmin || error.needsLogin) {
      throw error;
    }
    live.remove();
    replace(rows, ...allowed(granted, signal));
  }
}

/**
 * Shows the changes of a folder, and brings its list up to date after them.
 * @param {Uint8Array} prefix
 * @param {AbortSignal} signal
 * @param {HTMLElement} place
 * @param {() => Promise<Listing>} load
 */
async function follow(prefix, signal, place, load) {
  /** @type {{ time: Date, change: Change }[]} */
  let newest = [];
  const draw = () => {
    const columns = [
      { title: 'Key' },
      { title: 'Change' },
      { title: 'Value' },
      { title: 'Time' },
      { title: 'Revision', kind: /** @type {const} */ ('number') },
    ];
    const cells = newest.map(({ time, change: { type, kv, prev_kv } }) => {
      const key = fromBase64(kv.key);
      const name = h('a', { href: keyLink(key) }, show(key));
      const what = type === 'DELETE' ? 'deleted' : kv.version === '1' ? 'created' : 'changed';
      const [before, value] = [prev_kv && (prev_kv.value ?? ''), type === 'DELETE' ? undefined : (kv.value ?? '')];
      const onclick = () => popUp(`${show(key)} at revision ${kv.mod_revision}`, difference(key, before, value));
      const open = { type: 'button', class: 'key link', onclick, 'data-focus': `${kv.mod_revision} ${kv.key}` };
      const shown = h('button', open, preview(key, fromBase64(value ?? before)));
      return [h('span', { class: 'key' }, name), what, shown, clock(time), kv.mod_revision];
    });
    const text = newest.length ? table('Changes', columns, cells) : h('p', {}, 'Changes appear here as they come.');
    replace(place, h('section', { class: 'card changes' }, h('h2', {}, 'Changes'), text));
  };
  const refresh = throttled(REST, signal, () => {
    draw();
    load().catch(() => {});
  });
  draw();
  const report = /** @param {Change[]} changes */ (changes) => {
    const time = new Date();
    newest = [
      ...changes
        .slice(-CHANGES)
        .map((change) => ({ time, change }))
        .reverse(),
      ...newest,
    ].slice(0, CHANGES);
    refresh();
  };
  const keys = { key: prefix.length ? prefix : NO_END, end: endOf(prefix) };
  try {
    let from = (await load()).revision + 1;
    while ((await watch({ ...keys, from, withPrevious: true }, signal, report)) === 'compacted') {
      from = (await load()).revision + 1;
    }
  } catch (error) {
    if (!signal.aborted) {
      replace(place, problem(error));
    }
  }
}

/**
 * The folders on the way to this one.
 * @param {Uint8Array} prefix
 */
function path(prefix) {
  const links = [h('a', { href: folderLink(new Uint8Array()) }, 'All keys')];
  let start = 0;
  for (let slash = prefix.indexOf(separator(), 1); slash >= 0; slash = prefix.indexOf(separator(), start + 1)) {
    const part = show(prefix.slice(start, slash + 1));
    start = slash + 1;
    const isHere = start === prefix.length;
    const href = folderLink(prefix.slice(0, start));
    links.push(h('a', { class: 'key', href, 'aria-current': isHere && 'page' }, part));
  }
  return links;
}

/**
 * The bytes that the latest versions of each row take.
 * @param {Row[]} rows
 * @param {AbortSignal} signal
 * @returns {Promise<number[]>}
 */
async function sizesOf(rows, signal) {
  const sizes = [];
  for (let at = 0; at < rows.length; at += PAGE) {
    const names = rows.slice(at, at + PAGE).map(({ name, kv }) => [toBase64(name), !kv]);
    // Very long names exceed the limit of a request. The list is of use without sizes.
    sizes.push(...(await post('/api/sizes', { names }, signal).catch(() => names.map(() => 0))));
  }
  return sizes;
}

/**
 * @param {Uint8Array} prefix
 * @param {Row[]} rows
 * @param {number[]} sizes
 * @param {Map<KeyValue, HTMLElement>} values
 */
function rowTable(prefix, rows, sizes, values) {
  const start = prefix.lastIndexOf(separator()) + 1;
  const number = /** @type {const} */ ('number');
  const columns = [
    { title: 'Name' },
    { title: 'Value' },
    { title: 'Keys', kind: number },
    { title: 'Stored size', kind: number },
    { title: 'Version', kind: number },
    { title: 'Revision', kind: number },
  ];
  const cells = rows.map(({ name, keys, kv }, at) => {
    const href = kv ? keyLink(name) : folderLink(name);
    const link = h(
      'a',
      { href, 'data-focus': href, class: kv ? 'key' : 'key folder' },
      show(name.slice(start)) || '(empty name)',
    );
    return [
      link,
      kv && values.get(kv),
      keys && count(keys),
      sizes[at] > 0 && bytes(sizes[at]),
      kv && count(kv.version),
      kv?.mod_revision,
    ];
  });
  return table('Keys', columns, cells);
}

/**
 * The arrows go from row to row.
 * @param {KeyboardEvent} event
 */
function step(event) {
  const links = [.../** @type {HTMLElement} */ (event.currentTarget).querySelectorAll('a')];
  const at = links.indexOf(/** @type {HTMLAnchorElement} */ (event.target));
  const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: links.length - 1 }[event.key];
  if (at >= 0 && next !== undefined) {
    event.preventDefault();
    links[next]?.focus();
  }
}

/**
 * Where a user may not see this folder: what it may see. A range is no folder, so its keys are listed.
 * @param {Grant[]} granted
 * @param {AbortSignal} signal
 */
function allowed(granted, signal) {
  const links = granted
    .filter((grant) => grant.read)
    .map((grant) => {
      const [key, end] = [fromBase64(grant.key), fromBase64(grant.rangeEnd)];
      if (end.length === 0 || equal(end, endOf(key))) {
        return h('li', {}, h('a', { class: 'key', href: end.length ? folderLink(key) : keyLink(key) }, show(key)));
      }
      const place = h('div', {});
      search(place, { ranges: [{ key: grant.key, end: grant.rangeEnd }] }, signal);
      return h('li', {}, h('span', { class: 'key' }, range(key, end)), place);
    });
  if (links.length === 0) {
    return [h('p', {}, 'Your roles do not allow you to read any key.')];
  }
  return [h('p', {}, 'You may not see all of these keys. You may see:'), h('ul', {}, ...links)];
}
