// One key: its value and its history, and the buttons that change it, for users who may write it.

import { call } from './api.js';
import { fromBase64, show, toBase64 } from './bytes.js';
import { confirm, h, replace } from './dom.js';
import { editor } from './editor.js';
import { bytes, count, leaseId } from './format.js';
import { askAndChange, deleteKey, putKey } from './guard.js';
import { keyHistory } from './history.js';
import { folderLink, folderOf, leaseLink, withOptions } from './links.js';
import { mayWrite } from './permissions.js';
import { LIVE, Poll, whenChanged } from './poll.js';
import { queueOf } from './queue.js';
import { difference, isSecret, valueCard } from './value.js';
import { watch } from './watch.js';

/** @typedef {import('./watch.js').KeyValue} KeyValue */
/** @typedef {import('./guard.js').Key} Key */

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import('./main.js').Context} context
 */
export async function key(view, signal, { argument: name, options, granted, kept }) {
  const isWriter = mayWrite(granted, name);
  const heading = h('h1', { class: 'key', tabindex: -1 }, show(name));
  const [notice, form, body] = [1, 2, 3].map(() => h('div', {}));
  /** @type {{ present?: KeyValue, edited?: KeyValue }} the key at the last reading, and the version in the editor */
  const state = {};
  /** @param {ReturnType<typeof deletion>} task */
  const change = async (task) => {
    const isDone = await askAndChange(task, notice, signal);
    isDone && heading.focus();
    poll.refresh();
    return isDone;
  };
  const beginPutBack = () => {
    const seen = state.edited ?? state.present;
    return /** @param {KeyValue} old */ (old) => change(restoration(name, seen, old));
  };
  const past = keyHistory(name, options, signal, {
    refresh: () => poll.refresh(),
    beginPutBack: isWriter ? beginPutBack : undefined,
  });
  const choice = { form: '', reveal: false };
  /** @param {KeyValue} kv */
  const edit = (kv) => {
    const done = async (/** @type {Uint8Array | undefined} */ saved) => {
      saved && (await poll.refresh());
      state.edited = undefined;
      replace(form);
      drawBody(state);
      /** @type {HTMLElement} */ (body.querySelector('[data-focus=edit]') ?? heading).focus();
    };
    state.edited = kv;
    drawBody(state);
    replace(notice);
    replace(form, editor({ name, kv, done, kept }));
  };
  /** @param {KeyValue} kv */
  const details = (kv) => {
    const askAndDelete = () => change(deletion(name, kv));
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
  const drawBody = whenChanged((/** @type {typeof state} */ { present, edited }) =>
    replace(
      body,
      ...(edited ? [] : present ? details(present) : [h('p', { role: 'status' }, 'There is no such key.')]),
    ),
  );
  const poll = new Poll({
    signal,
    pause: LIVE,
    isReplicated: true,
    read: (signal) =>
      Promise.all([call('kv/range', { key: toBase64(name), serializable: true }, signal), past.read(signal)]),
    draw: ([answer, versions]) => {
      state.present = answer.kvs?.[0];
      drawBody(state);
      past.draw(versions);
    },
  });
  const content = h('div', { class: 'view' }, body, past.element);
  const folder = folderOf(name);
  const back = ['Back to ', h('span', { class: 'key' }, show(folder)), !folder.length && 'all keys'];
  view.append(
    h('nav', { class: 'path' }, h('a', { href: folderLink(folder) }, ...back)),
    h('div', { class: 'age' }, heading, poll.label(content)),
    notice,
    form,
    content,
  );
  kept.draft?.kv && edit(kept.draft.kv);
  const follow = async () => {
    await poll.first;
    while ((await watch({ key: name, from: 0 }, signal, () => poll.wake())) === 'compacted') {
      poll.wake();
    }
  };
  // The watch only makes the page faster. If the watch is refused, the poll shows the reason.
  follow().catch(() => poll.wake());
  await poll.first;
  return past.opened();
}

/**
 * @param {Uint8Array} name
 * @param {Key} seen
 */
const deletion = (name, seen) => ({
  question: 'Delete this key?',
  action: 'Delete',
  seen,
  describe: /** @type {(seen: Key) => import('./dom.js').Child[]} */ () => [h('p', { class: 'key' }, show(name))],
  change: deleteKey(name),
});

/**
 * The task of putting back an old version. The current value may be off the screen, so the dialog shows what is replaced.
 * @param {Uint8Array} name
 * @param {Key} seen
 * @param {KeyValue} old
 */
const restoration = (name, seen, old) => ({
  question: `Put back the value of revision ${old.mod_revision}?`,
  action: 'Put back',
  seen,
  describe: /** @param {Key} now */ (now) => {
    const { lease } = now ?? old;
    const fate = lease
      ? `The key will have lease ${leaseId(lease)}, and is deleted when that lease ends.`
      : 'The key will have no lease, so it stays until it is deleted.';
    const replaced = now && now === seen && difference(name, now.value ?? '', old.value ?? '');
    return [h('p', { class: 'key' }, show(name)), replaced, h('p', {}, fate)];
  },
  change: putKey(name, old.value ?? '', old.lease),
});

/** @param {KeyValue} kv */
function facts(kv) {
  const fact = /** @param {string} name @param {Node | string} value */ (name, value) =>
    h('div', {}, h('dt', {}, name), h('dd', {}, value));
  const id = kv.lease && leaseId(kv.lease);
  const queue = queueOf(kv);
  return h(
    'dl',
    { class: 'line' },
    fact('Size', bytes(fromBase64(kv.value).length)),
    fact('Version', count(kv.version)),
    fact('Revision', kv.mod_revision),
    fact('Created at revision', kv.create_revision),
    fact('Lease', id ? h('a', { href: leaseLink(id) }, id) : 'none'),
    queue &&
      fact('Lock or election', h('a', { href: withOptions(folderLink(queue), { queue: true }) }, 'Show the queue')),
  );
}
