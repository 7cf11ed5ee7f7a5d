// The one way in which the console changes something. A change is conditional on what the user saw when they began the
// task. If that has changed since, the guard shows the difference, and only a further click writes over it.

import { call, Refused, Unreachable } from './api.js';
import { toBase64 } from './bytes.js';
import { h, modal, problem, replace } from './dom.js';
import { leaseId } from './format.js';
import { difference } from './value.js';

/** @typedef {import('./dom.js').Child} Child */
/** @typedef {import('./watch.js').KeyValue | undefined} Key a key as it was seen; `undefined` if it did not exist */
/**
 * A change of something of the type T. `send` makes the change only if that thing is still as in `seen`. Otherwise it
 * returns the conflict.
 * @template T
 * @typedef {{ send: (seen: T) => Promise<Conflict<T> | undefined> }} Change
 */
/**
 * @template T
 * @typedef {{ present: T, message: string, parts?: Child[] }} Conflict `parts` show what has changed
 */

/** Milliseconds after which the page stops waiting for the result of a change. The server gives up sooner. */
const WRITE_TIMEOUT = 30_000;

/** An error after which another attempt cannot succeed. */
export class Impossible extends Error {}

/**
 * The button that makes a change, and the place for the outcome. `run` resolves to whether the change was made.
 * @template T
 * @param {string} action the button's text
 * @param {T} first what the user saw when they began the task
 * @param {Change<T>} change
 * @param {(seen: T) => void} [onConflict] called with the state that the next attempt writes over
 */
export function guard(action, first, change, onConflict) {
  let seen = first;
  const [notice, theirs] = [h('div', {}), h('div', { class: 'view' })];
  // The second half of a double click must not overwrite a conflict that the first half has found.
  const onclick = /** @param {MouseEvent} event */ (event) => event.detail > 1 && event.preventDefault();
  const button = h('button', { onclick }, action);
  const run = async () => {
    button.disabled = true;
    replace(notice, h('p', { class: 'sum', role: 'status' }, 'Waiting for the cluster…'));
    try {
      const conflict = await change.send(seen);
      if (!conflict) {
        replace(notice);
        return true;
      }
      seen = conflict.present;
      onConflict?.(seen);
      replace(notice, problem(conflict.message));
      replace(theirs, ...(conflict.parts ?? []));
      replace(button, `${action} anyway`);
    } catch (error) {
      replace(notice, problem(error));
      button.hidden = error instanceof Impossible;
    }
    button.disabled = false;
    notice.scrollIntoView({ block: 'nearest' });
    return false;
  };
  return { button, notice, theirs, run };
}

/**
 * Makes a change after a question. The dialog stays open until the change is made, or the user gives up.
 * @template T
 * @param {{ question: string, action: string, seen: T, describe: (seen: T) => Child[], change: Change<T> }} task
 *   `describe` says what the change does to what was seen
 * @param {Element} place for the outcome if the dialog is closed while the change is under way
 * @param {AbortSignal} signal
 * @returns {Promise<boolean>} whether the change was made
 */
export async function askAndChange({ question, action, seen, describe, change }, place, signal) {
  const effect = h('div', { class: 'view' }, ...describe(seen));
  const { button, notice, theirs, run } = guard(action, seen, change, (now) => replace(effect, ...describe(now)));
  button.className = 'danger';
  const close = h('button', { type: 'button', autofocus: true, onclick: () => dialog.close() }, 'Cancel');
  let outcome = Promise.resolve(false);
  const onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    // A request that was sent cannot be canceled.
    replace(close, 'Close');
    close.focus();
    outcome = run();
    (await outcome) && dialog.close();
  };
  const actions = h('div', { class: 'actions' }, close, button);
  const title = h('h2', { id: 'question' }, question);
  const form = h('form', { class: 'editor', onsubmit }, title, effect, notice, theirs, actions);
  const dialog = h('dialog', { 'aria-labelledby': 'question' }, form);
  replace(place);
  await modal(dialog, signal);
  button.disabled && replace(place, notice);
  return outcome;
}

/**
 * Makes a call that changes something. If its result is unknown, the error says so.
 * @param {string} method
 * @param {object} request
 */
async function write(method, request) {
  try {
    return await call(method, request, AbortSignal.timeout(WRITE_TIMEOUT));
  } catch (error) {
    if (error instanceof Refused && error.status < 500) {
      throw error;
    }
    const why = (error instanceof Refused ? error : new Unreachable()).message.replace(/\.$/, '');
    throw new Error(`The change was not confirmed (${why}). It may have been made, or may still be made.`);
  }
}

/**
 * Runs an operation only if the key is as it was seen.
 * @param {Uint8Array} name
 * @param {Key} seen
 * @param {object} operation
 * @returns {Promise<Conflict<Key> | undefined>}
 */
async function changeKey(name, seen, operation) {
  const key = toBase64(name);
  const compare = { key, target: 'MOD', result: 'EQUAL', mod_revision: seen?.mod_revision ?? '0' };
  const failure = [{ request_range: { key } }];
  const answer = await write('kv/txn', { compare: [compare], success: [operation], failure });
  if (answer.succeeded) {
    return undefined;
  }
  /** @type {Key} */
  const present = answer.responses[0].response_range.kvs?.[0];
  const what = !present ? 'deleted' : seen ? 'changed' : 'created';
  const message = `It was ${what} meanwhile, so your change was not made.`;
  if (!present) {
    return { present, message };
  }
  const title = seen
    ? `What has changed from revision ${seen.mod_revision} to ${present.mod_revision}`
    : `The value of revision ${present.mod_revision}`;
  const lease = present.lease ? `The key now has lease ${leaseId(present.lease)}.` : 'The key now has no lease.';
  const parts = [
    h('h3', {}, title),
    difference(name, seen && (seen.value ?? ''), present.value ?? ''),
    present.lease !== seen?.lease && h('p', {}, lease),
  ];
  return { present, message, parts };
}

/**
 * @param {Uint8Array} name
 * @returns {Change<Key>}
 */
export const deleteKey = (name) => ({
  async send(seen) {
    const conflict = await changeKey(name, seen, { request_delete_range: { key: toBase64(name) } });
    return conflict?.present && conflict;
  },
});

/**
 * Writes a value. A key that exists keeps its lease. A deleted key gets the lease that it had, because a lock or a
 * registration without its lease would stay for ever.
 * @param {Uint8Array} name
 * @param {string} value in base64
 * @param {string | undefined} formerLease
 * @returns {Change<Key>}
 */
export const putKey = (name, value, formerLease) => ({
  async send(seen) {
    const ended = new Impossible('The key is deleted and its lease has ended, so it cannot be written again.');
    const lease = seen ? { ignore_lease: true } : { lease: formerLease };
    const put = { request_put: { key: toBase64(name), value, ...lease } };
    const conflict = await changeKey(name, seen, put).catch((error) => {
      throw error instanceof Refused && error.message === 'requested lease not found' ? ended : error;
    });
    if (conflict?.present) {
      // If the key has the value and the lease already, an earlier attempt has probably succeeded without a confirmation.
      const hasLease = conflict.present.lease === (seen ? seen.lease : formerLease);
      return hasLease && (conflict.present.value ?? '') === value ? undefined : conflict;
    }
    if (conflict && formerLease && (await call('lease/timetolive', { ID: formerLease })).TTL === '-1') {
      throw ended;
    }
    return conflict;
  },
});

/**
 * Revokes a lease. The API has no conditional revocation, so the lease can still change between the check and the call.
 * @template T
 * @param {string} ID
 * @param {(seen: T) => Promise<Conflict<T> | undefined>} check
 * @returns {Change<T>}
 */
export const revokeLease = (ID, check) => ({
  async send(seen) {
    const conflict = await check(seen);
    conflict || (await write('lease/revoke', { ID }));
    return conflict;
  },
});
