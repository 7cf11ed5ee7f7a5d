// One key: its value, its history, and the form that changes it, for users who may write it. Each change
// names the revision that it is based on, so that changes of others are not overwritten unseen.

import { call, Refused, throttled } from './api.js';
import { asEditable, equal, fromBase64, fromEditable, parse, parseHex, show, toBase64, toHex } from './bytes.js';
import { confirm, h, problem, replace } from './dom.js';
import { bytes, count } from './format.js';
import { keyHistory } from './history.js';
import { folderLink, keyLink, leaseLink, separator } from './links.js';
import { grants, mayWrite } from './permissions.js';
import { isSecret, valueCard } from './value.js';
import { watch } from './watch.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {{ kv?: KeyValue, name: string, text: string, isHex: boolean, usesCrlf: boolean }} Draft an unsaved form */
/** @typedef {import('./main.js').Kept} Kept */

/** Milliseconds between two drawings of a key that keeps changing. Each costs requests. */
const REDRAW = 500;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ argument: Uint8Array, session: import('./main.js').Session, kept: Kept }} context
 */
export async function key(view, signal, { argument: name, session, kept }) {
  const folder = name.slice(0, name.lastIndexOf(separator()) + 1);
  const isWriter = mayWrite(await grants(session, signal), name);
  const body = h('div', {});
  /** @type {KeyValue | undefined} */
  let present;
  const past = keyHistory(name, signal, isWriter ? (old) => putBack(name, present, old) : null);
  view.append(
    h(
      'nav',
      { class: 'path' },
      h(
        'a',
        { href: folderLink(folder) },
        'Back to ',
        h('span', { class: 'key' }, show(folder)),
        !folder.length && 'all keys',
      ),
    ),
    h('h1', { class: 'key' }, show(name)),
    body,
    past.element,
  );
  let isEditing = false;
  const choice = { form: '', reveal: false };
  /** @param {KeyValue} kv */
  const edit = (kv) => {
    isEditing = true;
    const done = () => {
      isEditing = false;
      load().then(draw, fail);
    };
    replace(body, editor({ name, kv, done, signal, kept }));
  };
  /** @param {KeyValue | undefined} kv */
  const draw = (kv) => {
    present = kv;
    past.refresh();
    if (isEditing) {
      return;
    }
    if (!kv) {
      return replace(body, h('p', { role: 'status' }, 'There is no such key.'));
    }
    const remove = async () => {
      if (await confirm('Delete this key?', show(name), 'Delete')) {
        await change(name, kv, { request_delete_range: { key: toBase64(name) } }).catch(fail);
      }
    };
    const askAndEdit = async () => {
      const isHidden = !choice.reveal && (await isSecret(name, fromBase64(kv.value)));
      if (!isHidden || (await confirm('Editing shows the secret.', show(name), 'Show and edit'))) {
        edit(kv);
      }
    };
    const actions = isWriter && [
      h('button', { type: 'button', onclick: askAndEdit, 'data-focus': 'edit' }, 'Edit'),
      h('button', { type: 'button', onclick: remove, 'data-focus': 'delete', class: 'danger' }, 'Delete'),
    ];
    replace(
      body,
      facts(kv),
      valueCard(name, fromBase64(kv.value), choice),
      h('div', { class: 'actions' }, ...(actions || [])),
    );
  };
  const fail = /** @param {unknown} error */ (error) => {
    if (!signal.aborted) {
      body.prepend(problem(error));
    }
  };
  const load = async () => {
    const answer = await call('kv/range', { key: toBase64(name), serializable: true }, signal);
    revision = Number(answer.header.revision);
    return /** @type {KeyValue | undefined} */ (answer.kvs?.[0]);
  };
  let revision = 0;
  draw(await load());
  kept.draft?.kv && edit(kept.draft.kv);
  /** @type {KeyValue | undefined} */
  let newest;
  const redraw = throttled(REDRAW, signal, () => draw(newest));
  const report = /** @param {import('./watch.js').Change[]} changes */ (changes) => {
    const last = changes.at(-1);
    if (last) {
      newest = last.type === 'DELETE' ? undefined : last.kv;
      redraw();
    }
  };
  const follow = async () => {
    while ((await watch({ key: name, from: revision + 1 }, signal, report)) === 'compacted') {
      draw(await load());
    }
  };
  follow().catch(fail);
}

/** @param {KeyValue} kv */
function facts(kv) {
  const fact = /** @param {string} name @param {Node | string} value */ (name, value) =>
    h('div', {}, h('dt', {}, name), h('dd', {}, value));
  const id = BigInt.asUintN(64, BigInt(kv.lease ?? 0)).toString(16);
  return h(
    'dl',
    { class: 'line' },
    fact('Size', bytes(fromBase64(kv.value).length)),
    fact('Version', count(kv.version)),
    fact('Revision', kv.mod_revision),
    fact('Created at revision', kv.create_revision),
    fact('Lease', id === '0' ? 'none' : h('a', { href: leaseLink(id) }, id)),
  );
}

/**
 * A transaction that happens only if the key is as it was seen.
 * @param {Uint8Array} name
 * @param {KeyValue | undefined} seen
 * @param {object} operation
 */
async function change(name, seen, operation) {
  const compare = { key: toBase64(name), target: 'MOD', result: 'EQUAL', mod_revision: seen?.mod_revision ?? '0' };
  const answer = await call('kv/txn', { compare: [compare], success: [operation] });
  if (!answer.succeeded) {
    const why = seen
      ? 'It was changed meanwhile. Look at it again before you change it.'
      : 'There is such a key already.';
    throw new Refused(409, 0, why);
  }
}

/**
 * Writes an earlier version again. A key that exists keeps its lease. A deleted key gets the lease of that version,
 * because a lock or a registration without its lease would stay for ever.
 * @param {Uint8Array} name
 * @param {KeyValue | undefined} present
 * @param {KeyValue} old
 */
async function putBack(name, present, old) {
  const lease = present ? { ignore_lease: true } : { lease: old.lease };
  try {
    await change(name, present, { request_put: { key: toBase64(name), value: old.value, ...lease } });
  } catch (error) {
    if (error instanceof Refused && error.message === 'requested lease not found') {
      throw new Refused(error.status, 0, 'The key was not put back, because its lease has ended.');
    }
    throw error;
  }
}

/**
 * A form for a new key or a new value. It is as it was left if a login came between.
 * @param {{ name: Uint8Array, kv?: KeyValue, done: (name: Uint8Array) => void, signal: AbortSignal, kept: Kept }} options
 *   without `kv` the key is new
 */
function editor({ name, kv, done, signal, kept }) {
  const old = fromBase64(kv?.value);
  const { draft } = kept;
  const editable = asEditable(old);
  const isHex = draft?.isHex ?? !editable;
  let usesCrlf = draft?.usesCrlf ?? editable?.usesCrlf ?? false;
  const key = h('input', {
    id: 'name',
    value: draft?.name ?? show(name),
    spellcheck: 'false',
    autocomplete: 'off',
    required: true,
  });
  const field = h('textarea', { id: 'value', rows: 14, spellcheck: 'false' });
  field.value = draft?.text ?? editable?.text ?? toHex(old);
  const hex = h('input', { id: 'hex', type: 'checkbox', onchange: () => turn() });
  hex.checked = isHex;
  const problems = h('div', {});
  const say = /** @param {unknown} error */ (error) => replace(problems, problem(error));
  const lineEnds = h(
    'small',
    { hidden: isHex || !usesCrlf },
    'The lines of this value end with CRLF (Windows). New lines get the same ending.',
  );
  const readText = () => fromEditable({ text: field.value, usesCrlf });
  const read = () => (hex.checked ? parseHex(field.value) : readText());
  const turn = () => {
    if (hex.checked) {
      field.value = toHex(readText());
    } else {
      const bytes = parseHex(field.value);
      const converted = bytes && asEditable(bytes);
      if (!converted) {
        hex.checked = true;
        return say('These bytes cannot be edited as text.');
      }
      field.value = converted.text;
      usesCrlf = converted.usesCrlf;
    }
    lineEnds.hidden = hex.checked || !usesCrlf;
    replace(problems);
  };
  const save = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const bytes = read();
    const to = kv ? name : parse(key.value);
    if (!bytes) {
      return say('Hexadecimal digits come in pairs: 0f a7');
    }
    if (kv && equal(bytes, old)) {
      return done(to);
    }
    const put = { key: toBase64(to), value: toBase64(bytes), ...(kv && { ignore_lease: true }) };
    try {
      await change(to, kv, { request_put: put });
      done(to);
    } catch (error) {
      say(error);
    }
  };
  setTimeout(() => {
    (kv ? field : key).focus();
    key.setSelectionRange(key.value.length, key.value.length);
  });
  const form = h(
    'form',
    { class: 'card editor', onsubmit: save },
    !kv && h('label', { for: 'name' }, 'Key'),
    !kv && key,
    h('label', { for: 'value' }, 'Value'),
    field,
    lineEnds,
    h('label', { class: 'check' }, hex, 'as hexadecimal bytes'),
    problems,
    h(
      'div',
      { class: 'actions' },
      h('button', { class: 'primary' }, 'Save'),
      h('button', { type: 'button', onclick: () => (kv ? done(name) : history.back()) }, 'Cancel'),
    ),
  );
  kept.draft = undefined;
  signal.addEventListener('abort', () => {
    if (form.isConnected) {
      kept.draft = { kv, name: key.value, text: field.value, isHex: hex.checked, usesCrlf };
    }
  });
  return form;
}

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ argument: Uint8Array, kept: Kept }} context
 */
export async function newKey(view, signal, { argument: name, kept }) {
  const done = /** @param {Uint8Array} name */ (name) => location.replace(keyLink(name));
  view.append(h('h1', {}, 'New key'), editor({ name, done, signal, kept }));
}
