// Users and roles. They are changed with etchctl.

import { get, repeat } from './api.js';
import { endOf, equal, fromBase64, NO_END, show, visible } from './bytes.js';
import { h, problem, replace, table } from './dom.js';

/** @typedef {{ read: boolean, write: boolean, key: string, rangeEnd: string }} Grant */
/** @typedef {{ users: { name: string, roles: string[], hasPassword: boolean }[], roles: { name: string, permissions: Grant[] }[] }} Users */

/** Milliseconds between two polls. */
const PAUSE = 5000;

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ session: import('./main.js').Session }} context
 */
export async function users(view, signal, { session }) {
  let drawn = '';
  const load = async () => {
    const answer = await get('/api/users', signal);
    JSON.stringify(answer) === drawn || draw(view, answer, session);
    drawn = JSON.stringify(answer);
  };
  await load();
  const fail = /** @param {unknown} error */ (error) => {
    drawn = '';
    signal.aborted || replace(view, problem(error));
  };
  repeat(PAUSE, signal, () => load().catch(fail));
}

/**
 * @param {HTMLElement} view
 * @param {Users} answer
 * @param {import('./main.js').Session} session
 */
function draw(view, { users, roles }, session) {
  const userRows = users.map((user) => [
    h('b', {}, visible(user.name)),
    user.roles.map(visible).join(', ') || 'none',
    user.hasPassword ? 'password' : 'certificate only',
  ]);
  const roleRows = roles.map((role) => [
    h('b', {}, visible(role.name)),
    role.permissions.length ? h('ul', { class: 'plain' }, ...role.permissions.map(permission)) : 'none',
  ]);
  replace(
    view,
    h('h1', {}, 'Users and roles'),
    !session.hasUsers &&
      h(
        'p',
        { class: 'note' },
        'Authentication is off: every client that reaches the server may read and change everything. ',
        'The console changes nothing without a login. ',
        session.joinsItself
          ? "To turn it on, first restart each member with root's future password in --auto-join-password-file: without it, members can no longer repair themselves. Then: "
          : 'To turn it on: ',
        h('code', {}, 'etchctl user add root && etchctl auth enable'),
      ),
    h(
      'section',
      { class: 'card' },
      h('h2', {}, 'Users'),
      users.length
        ? table('Users', [{ title: 'Name' }, { title: 'Roles' }, { title: 'Login' }], userRows)
        : h('p', {}, 'There are none.'),
    ),
    h(
      'section',
      { class: 'card' },
      h('h2', {}, 'Roles'),
      roles.length
        ? table('Roles', [{ title: 'Name' }, { title: 'Permissions' }], roleRows)
        : h('p', {}, 'There are none.'),
    ),
  );
}

/** @param {Grant} grant */
function permission(grant) {
  const access = [grant.read && 'read', grant.write && 'write'].filter(Boolean).join(' and ');
  return h(
    'li',
    {},
    `${access}: `,
    h('span', { class: 'key' }, range(fromBase64(grant.key), fromBase64(grant.rangeEnd))),
  );
}

/**
 * A range of keys in words.
 * @param {Uint8Array} key
 * @param {Uint8Array} end
 */
export function range(key, end) {
  const isFirst = key.length === 0 || equal(key, NO_END);
  if (end.length === 0) {
    return show(key);
  }
  if (equal(end, NO_END)) {
    return isFirst ? 'all keys' : `${show(key)} and all keys behind it`;
  }
  return equal(end, endOf(key)) ? `${show(key)}…` : `${show(key)} to before ${show(end)}`;
}
