// A value as an object of Kubernetes, JSON, text or bytes, and the difference between two. The server decodes objects.

import { post } from './api.js';
import { asEditable, asText, fromBase64, hexDump, indentJson, short, show, toBase64 } from './bytes.js';
import { h, problem, replace } from './dom.js';
import { bytes } from './format.js';

/** @typedef {{ encoding: string, kind: string, namespace: string, name: string, yaml: string, fullYaml: string }} Decoded */
/** @typedef {{ isSecret: boolean, encrypted?: string, object?: Decoded }} Shown */
/** @typedef {{ form: string, reveal: boolean }} Choice what the user has chosen: it stays when the value changes */

/** What is shown of a large value before "Show all". */
const SHOWN = 64 * 1024;
/** Lines of a difference that are shown. */
const DIFF_LINES = 5000;

/**
 * Whether the server may decode or hide this value. Others are shown without asking it.
 * @param {Uint8Array} key
 * @param {Uint8Array} value
 */
function mayBeKubernetes(key, value) {
  const start = String.fromCharCode(...value.subarray(0, 3));
  const isObject =
    start === 'k8s' || start === '\xd9\xd9\xf7' || (start[0] === '{' && asText(value)?.includes('"kind"'));
  return isObject || /(^|\/)secrets(\/|$)/.test(show(key));
}

/**
 * Whether a value is hidden until the user asks for it.
 * @param {Uint8Array} key
 * @param {Uint8Array} value
 * @returns {Promise<boolean>}
 */
export async function isSecret(key, value) {
  return (
    mayBeKubernetes(key, value) && (await post('/api/show', { key: toBase64(key), value: toBase64(value) })).isSecret
  );
}

/**
 * The beginning of a value on one line; only the size of what may be a Secret.
 * @param {Uint8Array} key
 * @param {Uint8Array} value
 */
export function preview(key, value) {
  return mayBeKubernetes(key, value) ? bytes(value.length) : short(show(beginning(value, 200))) || '(empty)';
}

/**
 * A value in the forms that it has.
 * @param {Uint8Array} key
 * @param {Uint8Array} whole
 * @param {Choice} choice
 */
export function valueCard(key, whole, choice) {
  const card = h('section', { class: 'card' });
  const load = async () => {
    const request = { key: toBase64(key), value: toBase64(whole), reveal: choice.reveal };
    replace(card, ...parts(key, whole, await post('/api/show', request), choice, reload));
  };
  const reload = () => load().catch((error) => replace(card, problem(error)));
  mayBeKubernetes(key, whole) ? reload() : replace(card, ...parts(key, whole, { isSecret: false }, choice, reload));
  return card;
}

/**
 * @param {Uint8Array} key
 * @param {Uint8Array} whole
 * @param {Shown} shown
 * @param {Choice} choice
 * @param {() => void} reload
 */
function parts(key, whole, { isSecret, encrypted, object }, choice, reload) {
  const isHidden = isSecret && !choice.reveal;
  const text = asText(whole);
  const json = whole.length <= 4 * SHOWN && text !== null ? indentJson(text) : null;
  const encode = /** @param {string} text */ (text) => new TextEncoder().encode(text);
  /** @type {Record<string, Uint8Array>} */
  const forms = {
    ...(object && { Object: encode(object.yaml) }),
    ...(object && object.fullYaml !== object.yaml && { 'With managedFields': encode(object.fullYaml) }),
    ...(!isHidden && json !== null && { JSON: encode(json) }),
    ...(isHidden ? !object && { Text: encode('(hidden)') } : { Text: whole, Hex: whole }),
  };
  const first = object || isHidden || text !== null ? Object.keys(forms)[0] : 'Hex';
  let current = choice.form in forms ? choice.form : first;
  const shown = h('pre', { tabindex: 0, 'aria-label': 'Value' });
  const rest = h('p', {});
  const draw = (size = SHOWN) => {
    const all = forms[current];
    replace(shown, (current === 'Hex' ? hexDump : lines)(beginning(all, size)) || '(empty)');
    shown.classList.toggle('hex', current === 'Hex');
    const more = h('button', { type: 'button', onclick: () => draw(all.length) }, 'Show all');
    replace(rest, ...(all.length > size ? [`The first ${bytes(size)} of ${bytes(all.length)}. `, more] : []));
    for (const tab of tabs) {
      tab.setAttribute('aria-pressed', String(tab.textContent === current));
    }
  };
  const choose = /** @param {string} form */ (form) => {
    current = choice.form = form;
    draw();
  };
  const button = /** @param {string} name @param {(event: Event) => void} onclick */ (name, onclick) =>
    h('button', { type: 'button', 'data-focus': name, onclick }, name);
  const tabs = Object.keys(forms).map((form) => button(form, () => choose(form)));
  const toggle = () => {
    choice.reveal = !choice.reveal;
    reload();
  };
  const copied = h('span', { class: 'sum', role: 'status' });
  const copyShown = async () => {
    const all = forms[current];
    const isDone = await copy(current === 'Hex' ? hexDump(all) : (asText(all) ?? show(all)));
    replace(copied, isDone ? 'Copied.' : 'The browser does not allow it.');
  };
  draw();
  return [
    object && h('h2', { class: 'key' }, title(object), h('small', {}, `stored as ${object.encoding}`)),
    encrypted !== undefined && h('p', { class: 'note' }, `The API server has encrypted this value with ${encrypted}.`),
    h(
      'div',
      { class: 'tools' },
      h('div', { class: 'tabs', role: 'group', 'aria-label': 'Show as' }, ...tabs),
      h(
        'div',
        { class: 'tabs' },
        copied,
        isSecret &&
          h(
            'button',
            { type: 'button', 'data-focus': 'secret', onclick: toggle },
            isHidden ? 'Show the secret' : 'Hide the secret',
          ),
        button('Copy', copyShown),
        !isHidden && button('Download', () => download(key, whole)),
      ),
    ),
    shown,
    rest,
  ];
}

/** @param {Decoded} object */
const title = ({ kind, namespace, name }) =>
  short(show(new TextEncoder().encode(`${kind} ${namespace && `${namespace}/`}${name}`)));

/**
 * Over plain HTTP only `localhost` has the clipboard's API.
 * @param {string} text
 */
async function copy(text) {
  if (navigator.clipboard) {
    return navigator.clipboard.writeText(text).then(
      () => true,
      () => false,
    );
  }
  const fill = /** @param {ClipboardEvent} event */ (event) => {
    event.clipboardData?.setData('text/plain', text);
    event.preventDefault();
  };
  document.addEventListener('copy', fill);
  const isDone = document.execCommand('copy');
  document.removeEventListener('copy', fill);
  return isDone;
}

/**
 * Saves the stored bytes.
 * @param {Uint8Array} key
 * @param {Uint8Array} value
 */
function download(key, value) {
  const href = URL.createObjectURL(new Blob([value.slice()], { type: 'application/octet-stream' }));
  h('a', { href, download: show(key).split('/').at(-1) || 'value' }).click();
  setTimeout(() => URL.revokeObjectURL(href), 10_000);
}

/**
 * The changed lines between two values in base64. A key that does not exist has none.
 * @param {Uint8Array} key
 * @param {string | undefined} before
 * @param {string | undefined} value
 */
export function difference(key, before, value) {
  const place = h('div', {});
  // JSON on one line would always differ as a whole.
  const indented = /** @param {string | undefined} base64 */ (base64) => {
    const raw = fromBase64(base64);
    const json = raw.length <= 4 * SHOWN && !mayBeKubernetes(key, raw) && indentJson(asText(raw) ?? '');
    return json && json.length <= 4 * SHOWN ? toBase64(new TextEncoder().encode(json)) : base64;
  };
  const load = async (/** @type {boolean} */ reveal) => {
    const request = { key: toBase64(key), before: indented(before), value: indented(value), compare: true, reveal };
    /** @type {{ isSecret: boolean, diff: string }} */
    const { isSecret, diff } = await post('/api/show', request);
    const all = diff.split('\n').slice(0, -1);
    const kinds = /** @type {Record<string, 'ins' | 'del'>} */ ({ '+': 'ins', '-': 'del' });
    const shown = all.slice(0, DIFF_LINES).map((line) => h(kinds[line[0]] ?? 'span', {}, `${line}\n`));
    const isHidden = isSecret && !reveal;
    const same = before === value ? 'The values are equal.' : 'They differ only in white space.';
    replace(
      place,
      diff ? h('pre', { class: 'diff', tabindex: 0, 'aria-label': 'Difference' }, ...shown) : h('p', {}, same),
      all.length > DIFF_LINES && h('p', {}, `The first ${DIFF_LINES} of ${all.length} lines.`),
      isHidden &&
        h('div', { class: 'actions' }, h('button', { type: 'button', onclick: () => load(true) }, 'Show the secret')),
    );
  };
  load(false).catch((error) => replace(place, problem(error)));
  return place;
}

/**
 * The first bytes; a letter that is cut there is left out.
 * @param {Uint8Array} whole
 * @param {number} size
 */
function beginning(whole, size) {
  const isInside = /** @param {number} at */ (at) => (whole[at] & 0xc0) === 0x80;
  const back = [0, 1, 2, 3].find((back) => !isInside(size - back)) ?? 0;
  return whole.subarray(0, whole.length > size ? size - back : size);
}

/**
 * Text with its own line ends. A line with control characters is shown with escapes.
 * @param {Uint8Array} part
 */
function lines(part) {
  const text = asText(part);
  if (text === null) {
    return show(part);
  }
  const showLine = /** @param {Uint8Array} line */ (line) => asEditable(line)?.text ?? show(line);
  const encoded = () => text.split('\n').map((line) => new TextEncoder().encode(line));
  return asEditable(part)?.text ?? encoded().map(showLine).join('\n');
}
