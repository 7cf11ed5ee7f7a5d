// The form for a new key or a new value.

import { asEditable, equal, fromBase64, fromEditable, parse, parseHex, show, toBase64, toHex } from './bytes.js';
import { h, problem, replace } from './dom.js';
import { guard, putKey } from './guard.js';
import { folderLink, keyLink } from './links.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {{ kv?: KeyValue, name: string, text: string, isHex: boolean, usesCrlf: boolean }} Draft an unsaved form */
/** @typedef {import('./main.js').Kept} Kept */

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
 * @param {{ name: Uint8Array, kv?: KeyValue, done: (saved?: Uint8Array) => void, kept: Kept }} options
 *   without `kv` the key is new. `done` gets the name of the key, or nothing if the user has canceled
 */
export function editor({ name, kv, done, kept }) {
  const old = fromBase64(kv?.value);
  const typed = kept.draft?.name ?? show(name);
  const key = h('input', { id: 'name', value: typed, spellcheck: 'false', autocomplete: 'off', required: true });
  const target = () => (kv ? name : parse(key.value));
  let hasSent = false;
  /** @param {import('./guard.js').Key} seen */
  const send = async (seen) => {
    const bytes = value.read();
    if (!bytes) {
      throw new Error('Hexadecimal digits come in pairs: 0f a7');
    }
    // After an attempt without a confirmation, the key may no longer have its first value.
    if (kv && !hasSent && isUnchanged(bytes)) {
      return undefined;
    }
    hasSent = true;
    const conflict = await putKey(target(), toBase64(bytes), kv?.lease).send(seen);
    if (conflict && !kv) {
      throw new Error('There is such a key already.');
    }
    return conflict;
  };
  const { button, notice, theirs, run } = guard('Save', kv, { send });
  button.className = 'primary';
  const value = valueField(old, kept.draft, notice);
  const isUnchanged = /** @param {Uint8Array | null} bytes */ (bytes) => bytes && equal(bytes, old);
  const keep = () => {
    const isClean = key.value === show(name) && isUnchanged(value.read());
    kept.draft = isClean ? undefined : { kv, name: key.value, ...value.state() };
  };
  const save = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const to = target();
    // Text that is typed during the wait would be lost when the form closes.
    value.field.readOnly = true;
    const isSaved = await run();
    value.field.readOnly = false;
    if (isSaved) {
      kept.draft = undefined;
      return form.isConnected && done(to);
    }
    document.activeElement === document.body && value.field.focus({ preventScroll: true });
  };
  const cancel = () => {
    if (mayDiscard(kept)) {
      kept.draft = undefined;
      done();
    }
  };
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
  const done = /** @param {Uint8Array} [saved] */ (saved) =>
    location.replace(saved ? keyLink(saved) : folderLink(name));
  view.append(h('h1', {}, 'New key'), editor({ name, done, kept }));
}
