// One key: its value and its history, and the buttons that change it, for users who may write it.

import { call, throttled } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { attempt, confirm, h, problem, replace } from './dom.js';
import { editor, put, remove } from './editor.js';
import { bytes, count, leaseId } from './format.js';
import { keyHistory } from './history.js';
import { folderLink, folderOf, leaseLink, withOptions } from './links.js';
import { grants, mayWrite } from './permissions.js';
import { queueOf } from './queue.js';
import { isSecret, valueCard } from './value.js';
import { watch } from './watch.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */

/** Milliseconds between two drawings of a key that keeps changing. Each costs requests. */
const REDRAW = 500;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import('./main.js').Context} context
 */
export async function key(view, signal, { argument: name, options, session, kept }) {
  const folder = folderOf(name);
  const isWriter = mayWrite(await grants(session, signal), name);
  const heading = h('h1', { class: 'key', tabindex: -1 }, show(name));
  const [notice, stopped, body] = [1, 2, 3].map(() => h('div', {}));
  /** @type {KeyValue | undefined} */
  let present;
  /**
   * Makes a change after a question. The change depends on the version that the page showed before the question.
   * @param {string} question
   * @param {string} action
   * @param {(seen: KeyValue | undefined) => Promise<void>} change
   */
  const askAndChange = async (question, action, change) => {
    const seen = present;
    const isConfirmed = await confirm(question, show(name), action, signal);
    const isDone = isConfirmed && (await attempt(notice, 'Waiting for the cluster…', () => change(seen)));
    isDone && heading.focus();
    return isDone;
  };
  const putBack = /** @param {KeyValue} old */ (old) =>
    askAndChange(`Put back the value of revision ${old.mod_revision}?`, 'Put back', (seen) =>
      put(name, seen, old.value, old.lease),
    );
  const past = keyHistory(name, options, signal, isWriter ? putBack : null);
  const back = ['Back to ', h('span', { class: 'key' }, show(folder)), !folder.length && 'all keys'];
  view.append(
    h('nav', { class: 'path' }, h('a', { href: folderLink(folder) }, ...back)),
    heading,
    stopped,
    notice,
    body,
    past.element,
  );
  let isEditing = false;
  const choice = { form: '', reveal: false };
  /** @param {KeyValue} kv */
  const edit = (kv) => {
    isEditing = true;
    const done = async () => {
      const now = await load().catch(() => present);
      isEditing = false;
      draw(now);
      /** @type {HTMLElement} */ (body.querySelector('[data-focus=edit]') ?? heading).focus();
    };
    replace(notice);
    replace(body, editor({ name, kv, done, kept }));
  };
  /** @param {KeyValue} kv */
  const details = (kv) => {
    const askAndDelete = () => askAndChange('Delete this key?', 'Delete', (seen) => remove(name, seen));
    const askAndEdit = async () => {
      const isHidden = !choice.reveal && (await isSecret(name, fromBase64(kv.value)));
      if (!isHidden || (await confirm('Editing shows the secret.', show(name), 'Show and edit', signal))) {
        edit(kv);
      }
    };
    const actions = isWriter && [
      h('button', { type: 'button', onclick: askAndEdit, 'data-focus': 'edit' }, 'Edit'),
      h('button', { type: 'button', onclick: askAndDelete, 'data-focus': 'delete', class: 'danger' }, 'Delete'),
    ];
    return [
      facts(kv),
      valueCard(name, fromBase64(kv.value), choice),
      h('div', { class: 'actions' }, ...(actions || [])),
    ];
  };
  /** @param {KeyValue | undefined} kv */
  const draw = (kv) => {
    present = kv;
    if (!isEditing) {
      replace(body, ...(kv ? details(kv) : [h('p', { role: 'status' }, 'There is no such key.')]));
    }
    return past.refresh();
  };
  let revision = 0;
  const load = async () => {
    const answer = await call('kv/range', { key: toBase64(name), serializable: true }, signal);
    revision = Number(answer.header.revision);
    return /** @type {KeyValue | undefined} */ (answer.kvs?.[0]);
  };
  const drawn = draw(await load());
  kept.draft?.kv && edit(kept.draft.kv);
  await drawn;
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
      newest = await load();
      redraw();
    }
  };
  follow().catch((error) => replace(stopped, problem(`This page no longer follows the key. ${error.message}`)));
}

/** @param {KeyValue} kv */
function facts(kv) {
  const fact = /** @param {string} name @param {Node | string} value */ (name, value) =>
    h('div', {}, h('dt', {}, name), h('dd', {}, value));
  const id = leaseId(kv.lease ?? '0');
  const queue = queueOf(kv);
  return h(
    'dl',
    { class: 'line' },
    fact('Size', bytes(fromBase64(kv.value).length)),
    fact('Version', count(kv.version)),
    fact('Revision', kv.mod_revision),
    fact('Created at revision', kv.create_revision),
    fact('Lease', id === '0' ? 'none' : h('a', { href: leaseLink(id) }, id)),
    queue &&
      fact('Lock or election', h('a', { href: withOptions(folderLink(queue), { queue: true }) }, 'Show the queue')),
  );
}
