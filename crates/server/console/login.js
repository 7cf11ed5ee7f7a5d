// The form to log in, and why a login cannot succeed while there is no leader.

import { get, lastUser, logIn } from './api.js';
import { h, problem, replace } from './dom.js';
import { Poll, whenChanged } from './poll.js';

/** @typedef {import('./main.js').Session} Session */

/** Milliseconds between two polls of the cluster's state. */
const PAUSE = 2000;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ session: Session, done: () => void, hasDraft: boolean }} context `hasDraft`: there is text that can be
 *   saved afterwards
 */
export async function login(view, signal, { session, done, hasDraft }) {
  const previous = lastUser();
  const name = h('input', {
    id: 'user',
    autocomplete: 'username',
    autocapitalize: 'off',
    spellcheck: 'false',
    required: true,
  });
  const password = h('input', { id: 'password', type: 'password', autocomplete: 'current-password' });
  const button = h('button', { class: 'primary' }, 'Log in');
  const problems = h('div', {});
  const cluster = h('div', {});
  const send = async (/** @type {Event} */ event) => {
    event.preventDefault();
    button.disabled = true;
    try {
      await logIn(name.value, password.value);
      if (previous !== null && previous !== name.value) {
        // The previous user's view may be forbidden to this user.
        history.replaceState(null, '', '#/');
      }
      done();
    } catch (error) {
      replace(problems, problem(error));
      password.value = '';
      password.focus();
    }
    button.disabled = false;
  };
  view.append(
    h(
      'form',
      { class: 'card login', onsubmit: send },
      h('h1', {}, 'Log in'),
      cluster,
      previous !== null &&
        h(
          'p',
          { class: 'note' },
          'Your login has ended: it has expired, or the users or their permissions have changed.',
        ),
      hasDraft && h('p', { role: 'status' }, 'Your changes are kept. Save them after the login.'),
      h('label', { for: 'user' }, 'User'),
      name,
      h('label', { for: 'password' }, 'Password'),
      password,
      problems,
      button,
    ),
  );
  name.focus();
  const warn = whenChanged((/** @type {string} */ text) =>
    replace(cluster, text !== '' && h('p', { class: 'emergency', role: 'alert' }, text)),
  );
  const draw = /** @param {Session} now */ (now) => {
    session = now;
  };
  const poll = new Poll({ signal, pause: PAUSE, read: (signal) => get('/api/session', signal), draw });
  poll.onAge(signal, ({ whyOld }) => warn(whyOld || outage(session)));
}

/**
 * What keeps a login from succeeding; empty if there is a leader.
 * @param {Session} session
 */
function outage({ hasLeader, unreached }) {
  const lost = unreached.length ? ` This member does not reach the members with the IDs ${unreached.join(', ')}.` : '';
  const advice = 'Start or reconnect the other members; "etchctl cluster status" shows their state without a login.';
  return hasLeader ? '' : `There is no leader, and a login needs one. ${advice}${lost}`;
}
