// The key browser: keys as folders between separators, and their changes as they come.

import { call, pause, post, Refused, Unreachable } from './api.js';
import { endOf, equal, fromBase64, NO_END, parse, show, startsWith, toBase64 } from './bytes.js';
import { h, moreButton, popUp, problem, replace, table } from './dom.js';
import { bytes, clock, count, counted } from './format.js';
import {
  allKeysLink,
  folderLink,
  folderOf,
  keyLink,
  newKeyLink,
  pagesOf,
  remember,
  SEPARATORS,
  separator,
  setSeparator,
  withOptions,
} from './links.js';
import { grants, mayRead, readable } from './permissions.js';
import { LIVE, NEVER, Poll } from './poll.js';
import { Previews } from './previews.js';
import { holderNotes, LONGEST_QUEUE, queueOf, queueTable, readQueue } from './queue.js';
import { search } from './search.js';
import { range } from './users.js';
import { difference, preview } from './value.js';
import { watch } from './watch.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {import('./watch.js').Change} Change */
/** @typedef {import('./users.js').Grant} Grant */
/** @typedef {{ name: Uint8Array, keys: number, kv?: undefined } | { name: Uint8Array, keys?: undefined, kv: KeyValue }} Row */
/** @typedef {{ rows: Row[], hasMore: boolean, total: number }} Listing */
/**
 * What a list shows. `more` is the text of the button for a further page.
 * @typedef {{ sum: string, parts: import('./dom.js').Child[], more: string | false }} Content
 */

/** Keys read at once, and rows shown at once. */
const PAGE = 200;
const CHANGES = 50;
const SLASH = '/'.charCodeAt(0);

/**
 * Lists what is directly in a folder. A request brings a page of keys; of a folder that goes on behind them all others
 * are skipped, so that it costs one request, however many keys it has.
 * @param {Uint8Array} prefix
 * @param {number} most rows
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function list(prefix, most, signal) {
  const [end, folderEnd] = [endOf(prefix), separator()];
  const read = async (/** @type {Uint8Array} */ start) => {
    const keys = { key: toBase64(start.length ? start : NO_END), range_end: toBase64(end) };
    const answer = await call('kv/range', { ...keys, limit: PAGE, keys_only: true, serializable: true }, signal);
    const kvs = /** @type {KeyValue[]} */ (answer.kvs ?? []).map((kv) => ({ kv, key: fromBase64(kv.key) }));
    return { kvs, left: Number(answer.count ?? 0) };
  };
  /** @type {Row[]} */
  const rows = [];
  let page = await read(prefix);
  const total = page.left;
  let at = 0;
  while (at < page.kvs.length) {
    const { kv, key } = page.kvs[at];
    if (rows.length === most) {
      return { rows, hasMore: true, total };
    }
    // A separator that a name begins with is no folder of its own.
    const slash = key.indexOf(folderEnd, prefix.length + 1);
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
  return { rows, hasMore: false, total };
}

/**
 * What is in a folder: its keys and folders by name, or the queue of a lock or an election in its order.
 * @param {Uint8Array} prefix
 * @param {number} pages
 * @param {Previews} previews
 * @param {boolean} isQueue whether to show a queue even if the folder has other keys too
 * @param {AbortSignal} signal
 * @returns {Promise<Content>}
 */
async function folder(prefix, pages, previews, isQueue, signal) {
  const { rows, hasMore, total } = await list(prefix, pages * PAGE, signal);
  const kvs = rows.flatMap(({ kv }) => kv ?? []);
  const queues = rows.map(({ kv }) => kv && queueOf(kv));
  // The name of a lock, as clients give it, lacks the slash.
  const own = prefix.at(-1) === SLASH ? prefix : Uint8Array.of(...prefix, SLASH);
  const isOwn = /** @param {Uint8Array | undefined} queue */ (queue) => queue && equal(queue, own);
  if (total > 0 && total <= LONGEST_QUEUE && (isQueue || (queues.every(isOwn) && (own === prefix || !hasMore)))) {
    const queue = await readQueue(own, pages * PAGE, signal);
    const note = 'The keys are in the order of a lock or an election: the oldest key is first.';
    return {
      sum: counted(queue.total, 'key'),
      parts: [h('p', { class: 'sum' }, note), queueTable(own, queue.kvs, previews.cells(queue.kvs, signal))],
      more: queue.total > queue.kvs.length && 'Show more',
    };
  }
  const sizes = await sizesOf(rows, signal);
  // A folder that mixes such keys with others is probably no queue.
  const queued = rows.flatMap(({ kv }, at) => (kv && queues[at] && !equal(queues[at], prefix) ? kv.key : []));
  const holders = await holderNotes(queued, signal);
  return {
    sum: counted(total, 'key'),
    parts: [...holders, rows.length > 0 && rowTable(prefix, rows, sizes, previews.cells(kvs, signal))],
    more: hasMore && 'Show more',
  };
}

/**
 * The controls for a search. Each search is a new address.
 * @param {Uint8Array} prefix
 * @param {string} part the text that names must contain, if any
 * @param {boolean} isDeleted whether deleted keys are listed
 * @param {{ isWatching: () => boolean, reload: () => void }} view
 * @param {import('./dom.js').Child[]} others the other controls in the bar
 */
function searchBar(prefix, part, isDeleted, { isWatching, reload }, ...others) {
  const typing = { spellcheck: 'false', autocomplete: 'off', autocapitalize: 'off' };
  const field = h('input', { id: 'search', 'data-focus': 'search', value: part || show(prefix), ...typing });
  // A prefix that is no folder was itself a search, and must not narrow the next one.
  const scope = part ? prefix : folderOf(prefix);
  const isByPrefix = () => mode.selectedIndex === 0;
  const label = () => {
    field.setAttribute('aria-label', mode.value);
    field.placeholder = isByPrefix() ? 'all keys' : `in ${show(scope) || 'all keys'}, case-sensitive`;
  };
  const changeMode = () => {
    const [text, start] = [field.value, show(scope)];
    field.value = isByPrefix() ? start + text : text.slice(text.startsWith(start) ? start.length : 0);
    label();
  };
  const mode = h(
    'select',
    { 'aria-label': 'Search by', onchange: changeMode },
    h('option', {}, 'Prefix'),
    h('option', { selected: part !== '' }, 'Name contains'),
  );
  const submit = /** @param {Event} event */ (event) => {
    event.preventDefault();
    const [where, contains] = isByPrefix() ? [parse(field.value), ''] : [scope, field.value];
    if (equal(where, prefix) && contains === part && deleted.checked === isDeleted) {
      return reload();
    }
    location.hash = withOptions(folderLink(where), { contains, deleted: deleted.checked, watch: isWatching() });
  };
  const deleted = h('input', { type: 'checkbox', checked: isDeleted, onchange: submit, 'data-focus': 'deleted' });
  label();
  return h(
    'form',
    { class: 'bar', role: 'search', onsubmit: submit },
    mode,
    field,
    h('button', { 'data-focus': 'submit' }, 'Search'),
    h('label', { class: 'check' }, deleted, 'Deleted keys'),
    ...others,
  );
}

/**
 * The address holds the options `contains`, `deleted`, `watch`, `queue`, `separator` and `pages`.
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import('./main.js').Context} context
 */
export async function keys(view, signal, { argument: prefix, options, session, granted }) {
  const [part, deleted] = [options.get('contains') ?? '', options.has('deleted')];
  const previews = new Previews();
  let pages = pagesOf(options);
  const read = async (/** @type {AbortSignal} */ signal) => {
    if (part || deleted) {
      return search({ ranges: readable(granted, prefix), part: parse(part), deleted }, pages, signal);
    }
    return folder(prefix, pages, previews, options.has('queue'), signal).catch((error) => {
      if (!(error instanceof Refused && error.isDenied)) {
        throw error;
      }
      return grants(session, signal).then((now) => allowed(now, pages, signal));
    });
  };
  const sum = h('p', { class: 'sum', role: 'status' }, 'Reading…');
  const changes = h('div', {});
  const rows = h('div', { id: 'keys', class: 'rows', onkeydown: step });
  const showMore = () => {
    remember({ pages: ++pages });
    return load();
  };
  /** @type {{ stop: AbortController, draw: () => void, first: Promise<unknown> } | undefined} */
  let watching;
  const draw = /** @param {Content} content */ (content) => {
    content.sum === sum.textContent || replace(sum, content.sum);
    replace(rows, ...content.parts, content.more && moreButton(content.more, rows, showMore));
    watching?.draw();
  };
  const poll = new Poll({ signal, pause: NEVER, isReplicated: true, read, draw });
  poll.onAge(signal, ({ readAt, error }) => error && !readAt && replace(sum));
  const load = () => poll.refresh();
  /** @param {boolean} isOn */
  const setWatch = (isOn) => {
    watching?.stop.abort();
    live.setAttribute('aria-pressed', String(isOn));
    remember({ watch: isOn });
    replace(changes);
    const fail = /** @param {Error} error */ (error) => {
      setWatch(false);
      replace(changes, problem(`The watch has ended. ${error.message}`));
    };
    const stop = new AbortController();
    watching = isOn
      ? { stop, ...follow(prefix, AbortSignal.any([signal, stop.signal]), changes, poll, fail) }
      : undefined;
    poll.pause = isOn ? LIVE : NEVER;
  };
  const mayWatch = mayRead(granted, prefix);
  const live = h('button', { type: 'button', 'aria-pressed': 'false', onclick: () => setWatch(!watching) }, 'Watch');
  const option = /** @param {string} one */ (one) => h('option', { selected: one.charCodeAt(0) === separator() }, one);
  const regroup = () => {
    setSeparator(separators.value);
    replace(folders, ...path(prefix));
    create.href = newKeyLink(prefix);
    widen.href = everywhere();
    load();
  };
  const separators = h('select', { onchange: regroup }, ...SEPARATORS.map(option));
  const folders = h('nav', { 'aria-label': 'Folders', class: 'path' }, ...path(prefix));
  const refresh = h('button', { type: 'button', class: 'link', onclick: load }, 'Refresh');
  const everywhere = () => withOptions(allKeysLink(), { contains: part, deleted });
  const widen = h('a', { href: everywhere() }, 'Search all keys');
  const create = h('a', { class: 'button', href: newKeyLink(prefix) }, 'New key');
  const scope = ['Only keys in ', h('span', { class: 'key' }, show(prefix)), ' are searched. '];
  replace(
    view,
    h('h1', { class: 'hidden' }, 'Keys'),
    searchBar(
      prefix,
      part,
      deleted,
      { isWatching: () => !!watching, reload: load },
      h('label', { class: 'check' }, 'Separator', separators),
      mayWatch && live,
      granted.some((grant) => grant.write) && create,
    ),
    prefix.length > 0 && folders,
    prefix.length > 0 && part !== '' && h('p', {}, ...scope, widen),
    changes,
    h(
      'section',
      { class: 'card' },
      h('div', { class: 'age' }, sum, h('span', {}, poll.label(rows), ' ', refresh)),
      rows,
    ),
  );
  mayWatch && options.has('watch') && setWatch(true);
  await Promise.all([poll.first, watching?.first]);
}

/**
 * Collects the changes of a folder, and has its list read again after them. `draw` shows the changes in `place`.
 * `first` resolves after the first reading.
 * @param {Uint8Array} prefix
 * @param {AbortSignal} signal
 * @param {HTMLElement} place
 * @param {Poll<Content>} poll
 * @param {(error: Error) => void} stop called if the watch fails
 */
function follow(prefix, signal, place, poll, stop) {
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
      const onclick = () =>
        popUp(`${show(key)} at revision ${kv.mod_revision}`, difference(key, before, value), signal);
      const open = { type: 'button', class: 'key link', onclick, 'data-focus': `${kv.mod_revision} ${kv.key}` };
      const shown = h('button', open, preview(key, fromBase64(value ?? before)));
      return [h('span', { class: 'key' }, name), what, shown, clock(time), kv.mod_revision];
    });
    const text = newest.length ? table('Changes', columns, cells) : h('p', {}, 'Changes appear here as they come.');
    replace(place, h('section', { class: 'card changes' }, h('h2', {}, 'Changes'), text));
  };
  const report = /** @param {Change[]} changes */ (changes) => {
    const time = new Date();
    newest = [
      ...changes
        .slice(-CHANGES)
        .map((change) => ({ time, change }))
        .reverse(),
      ...newest,
    ].slice(0, CHANGES);
    poll.wake();
  };
  const keys = { key: prefix.length ? prefix : NO_END, end: endOf(prefix) };
  // The revision is read before the list, so that no change falls between the list and the watch.
  const begin = async () => {
    const { header } = await call(
      'kv/range',
      { key: toBase64(keys.key), count_only: true, serializable: true },
      signal,
    );
    draw();
    await poll.refresh();
    return Number(header.revision) + 1;
  };
  const first = begin();
  /** @type {(error: unknown) => Promise<number>} */
  const retry = async (error) => {
    if (!(error instanceof Unreachable || (error instanceof Refused && error.status === 503))) {
      throw error;
    }
    await pause(LIVE);
    return begin().catch(retry);
  };
  const run = async () => {
    let from = await first.catch(retry);
    while ((await watch({ ...keys, from, withPrevious: true }, signal, report)) === 'compacted') {
      from = await begin().catch(retry);
    }
  };
  run().catch((error) => signal.aborted || stop(error));
  return { draw, first: Promise.allSettled([first]) };
}

/**
 * The folders on the way to this one.
 * @param {Uint8Array} prefix
 */
function path(prefix) {
  const links = [h('a', { href: allKeysLink() }, 'All keys')];
  let start = 0;
  for (let slash = prefix.indexOf(separator(), 1); slash >= 0; slash = prefix.indexOf(separator(), start + 1)) {
    const part = show(prefix.slice(start, slash + 1));
    start = slash + 1;
    const isHere = start === prefix.length;
    const href = folderLink(prefix.slice(0, start));
    links.push(h('a', { class: 'key', href, 'aria-current': isHere && 'page' }, part));
  }
  if (start < prefix.length) {
    links.push(
      h('a', { class: 'key', href: folderLink(prefix), 'aria-current': 'page' }, `${show(prefix.slice(start))}…`),
    );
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
    const link = h('a', { href, class: kv ? 'key' : 'key folder' }, show(name.slice(start)) || '(empty name)');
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
  const links = [.../** @type {HTMLElement} */ (event.currentTarget).querySelectorAll('a')].filter(
    (link) => !link.closest('td + td'),
  );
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
 * @param {number} pages
 * @param {AbortSignal} signal
 * @returns {Promise<Content>}
 */
async function allowed(granted, pages, signal) {
  let hasMore = false;
  const item = /** @param {Grant} grant */ async (grant) => {
    const [key, end] = [fromBase64(grant.key), fromBase64(grant.rangeEnd)];
    if (end.length === 0 || equal(end, endOf(key))) {
      return h('li', {}, h('a', { class: 'key', href: end.length ? folderLink(key) : keyLink(key) }, show(key)));
    }
    const { sum, parts, more } = await search({ ranges: [{ key: grant.key, end: grant.rangeEnd }] }, pages, signal);
    hasMore ||= !!more;
    return h('li', {}, h('span', { class: 'key' }, range(key, end)), h('p', { class: 'sum' }, sum), ...parts);
  };
  const items = await Promise.all(granted.filter((grant) => grant.read).map(item));
  return {
    sum: items.length
      ? 'You may not see all of these keys. You may see:'
      : 'Your roles do not allow you to read any key.',
    parts: [items.length > 0 && h('ul', {}, ...items)],
    more: hasMore && 'Show more',
  };
}
