// Changes of a key, and the form for a new key or a new value. Each change names the version that the user has seen, so
// that nobody else's change is overwritten unseen.

import { Refused, write } from './api.js';
import { asEditable, equal, fromBase64, fromEditable, parse, parseHex, show, toBase64, toHex } from './bytes.js';
import { attempt, h, problem, replace } from './dom.js';
import { folderLink, keyLink } from './links.js';
import { difference } from './value.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {{ kv?: KeyValue, name: string, text: string, isHex: boolean, usesCrlf: boolean }} Draft an unsaved form */
/** @typedef {import('./main.js').Kept} Kept */

/** The key is no longer as the user has seen it. */
class Conflict extends Error {
  /** @param {KeyValue | undefined} present */
  constructor(present) {
    super(`It was ${present ? 'changed' : 'deleted'} meanwhile, so your change was not made.`);
    this.present = present;
  }
}

/**
 * A transaction that happens only if the key is as it was seen.
 * @param {Uint8Array} name
 * @param {KeyValue | undefined} seen
 * @param {object} operation
 */
async function change(name, seen, operation) {
  const key = toBase64(name);
  const compare = { key, target: 'MOD', result: 'EQUAL', mod_revision: seen?.mod_revision ?? '0' };
  const failure = [{ request_range: { key } }];
  const answer = await write('kv/txn', { compare: [compare], success: [operation], failure });
  if (!answer.succeeded) {
    throw new Conflict(answer.responses[0].response_range.kvs?.[0]);
  }
}

/**
 * @param {Uint8Array} name
 * @param {KeyValue | undefined} seen
 */
export const remove = (name, seen) => change(name, seen, { request_delete_range: { key: toBase64(name) } });

/**
 * Writes a value. A key that exists keeps its lease. A deleted key gets the lease that it had, because a lock or a
 * registration without its lease would stay for ever.
 * @param {Uint8Array} name
 * @param {KeyValue | undefined} seen
 * @param {string | undefined} value in base64
 * @param {string | undefined} formerLease
 */
export async function put(name, seen, value, formerLease) {
  const lease = seen ? { ignore_lease: true } : { lease: formerLease };
  try {
    await change(name, seen, { request_put: { key: toBase64(name), value, ...lease } });
  } catch (error) {
    if (error instanceof Refused && error.message === 'requested lease not found') {
      throw new Error('The key was not put back, because its lease has ended.');
    }
    throw error;
  }
}

/**
 * Whether the form may be left. Asks if it has unsaved changes. The question is the browser's own, as at a reload.
 * @param {Kept} kept
 */
export const mayDiscard = (kept) => !kept.draft || window.confirm('Discard your unsaved changes?');

/**
 * The field for a value, as text or as hexadecimal bytes.
 * @param {Uint8Array} old
 * @param {Draft | undefined} draft
 * @param {HTMLElement} notice for errors
 */
function valueField(old, draft, notice) {
  const editable = asEditable(old);
  let usesCrlf = draft?.usesCrlf ?? editable?.usesCrlf ?? false;
  const field = h('textarea', { id: 'value', rows: 14, spellcheck: 'false' });
  field.value = draft?.text ?? editable?.text ?? toHex(old);
  const hex = h('input', { id: 'hex', type: 'checkbox', onchange: () => turn() });
  hex.checked = draft?.isHex ?? !editable;
  const lineEnds = h(
    'small',
    { hidden: hex.checked || !usesCrlf },
    'The lines of this value end with CRLF (Windows). New lines get the same ending.',
  );
  const readText = () => fromEditable({ text: field.value, usesCrlf });
  const turn = () => {
    if (hex.checked) {
      field.value = toHex(readText());
    } else {
      const bytes = parseHex(field.value);
      const converted = bytes && asEditable(bytes);
      if (!converted) {
        hex.checked = true;
        return replace(notice, problem('These bytes cannot be edited as text.'));
      }
      field.value = converted.text;
      usesCrlf = converted.usesCrlf;
    }
    lineEnds.hidden = hex.checked || !usesCrlf;
    replace(notice);
  };
  const label = h('label', { for: 'value' }, 'Value');
  return {
    field,
    elements: [label, field, lineEnds, h('label', { class: 'check' }, hex, 'as hexadecimal bytes')],
    read: () => (hex.checked ? parseHex(field.value) : readText()),
    state: () => ({ text: field.value, isHex: hex.checked, usesCrlf }),
  };
}

/**
 * A form for a new key or a new value. While it has unsaved changes, `kept.draft` holds them, also during a login.
 * @param {{ name: Uint8Array, kv?: KeyValue, done: (name: Uint8Array) => void, kept: Kept }} options
 *   without `kv` the key is new
 */
export function editor({ name, kv, done, kept }) {
  const old = fromBase64(kv?.value);
  const typed = kept.draft?.name ?? show(name);
  const key = h('input', { id: 'name', value: typed, spellcheck: 'false', autocomplete: 'off', required: true });
  const [notice, theirs] = [h('div', {}), h('div', { class: 'view' })];
  const value = valueField(old, kept.draft, notice);
  const isUnchanged = /** @param {Uint8Array | null} bytes */ (bytes) => bytes && equal(bytes, old);
  const keep = () => {
    const isClean = key.value === show(name) && isUnchanged(value.read());
    kept.draft = isClean ? undefined : { kv, name: key.value, ...value.state() };
  };
  /** The version that a save replaces. After a conflict it is the other client's version, which the form then shows. */
  let seen = kv;
  /** @param {Uint8Array} to @param {Uint8Array} bytes */
  const store = async (to, bytes) => {
    try {
      await put(to, seen, toBase64(bytes), kv?.lease);
    } catch (error) {
      if (!(error instanceof Conflict)) {
        throw error;
      }
      const { present } = error;
      if (present && equal(fromBase64(present.value), bytes)) {
        // An earlier attempt has succeeded without a confirmation.
        return;
      }
      if (!kv) {
        throw new Error('There is such a key already.');
      }
      seen = present;
      const title = h('h3', {}, `What has changed from revision ${kv.mod_revision} to ${present?.mod_revision}`);
      replace(theirs, ...(present ? [title, difference(name, kv.value ?? '', present.value ?? '')] : []));
      replace(button, 'Save anyway');
      throw error;
    }
  };
  const save = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const bytes = value.read();
    const to = kv ? name : parse(key.value);
    if (!bytes) {
      return replace(notice, problem('Hexadecimal digits come in pairs: 0f a7'));
    }
    button.disabled = true;
    if ((kv && seen === kv && isUnchanged(bytes)) || (await attempt(notice, 'Saving…', () => store(to, bytes)))) {
      kept.draft = undefined;
      return form.isConnected && done(to);
    }
    button.disabled = false;
    document.activeElement === document.body && value.field.focus({ preventScroll: true });
  };
  const cancel = () => {
    if (mayDiscard(kept)) {
      kept.draft = undefined;
      kv ? done(name) : location.replace(folderLink(name));
    }
  };
  // The second half of a double click must not overwrite a conflict that the first half has found.
  const onclick = /** @param {MouseEvent} event */ (event) => event.detail > 1 && event.preventDefault();
  const button = h('button', { class: 'primary', onclick }, 'Save');
  const nameHint = h('small', {}, 'Type a byte that is not printable as \\x00 or \\xff.');
  const form = h(
    'form',
    { class: 'card editor', onsubmit: save, oninput: keep, onchange: keep },
    ...(kv ? [] : [h('label', { for: 'name' }, 'Key'), key, nameHint]),
    ...value.elements,
    notice,
    theirs,
    h('div', { class: 'actions' }, button, h('button', { type: 'button', onclick: cancel }, 'Cancel')),
  );
  setTimeout(() => {
    (kv ? value.field : key).focus();
    key.setSelectionRange(key.value.length, key.value.length);
  });
  return form;
}

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} _signal
 * @param {import('./main.js').Context} context
 */
export async function newKey(view, _signal, { argument: name, kept }) {
  const done = /** @param {Uint8Array} name */ (name) => location.replace(keyLink(name));
  view.append(h('h1', {}, 'New key'), editor({ name, done, kept }));
}
