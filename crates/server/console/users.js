// Users and roles. They are changed with etchctl.

import { get } from './api.js';
import { endOf, equal, fromBase64, NO_END, show, visible } from './bytes.js';
import { h, replace, table } from './dom.js';
import { LIVE, Poll, whenChanged } from './poll.js';

/** @typedef {{ read: boolean, write: boolean, key: string, rangeEnd: string }} Grant */
/** @typedef {{ users: { name: string, roles: string[], hasPassword: boolean }[], roles: { name: string, permissions: Grant[] }[] }} Users */

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function users(view, signal) {
  const content = h('div', { class: 'view' });
  const poll = new Poll({
    signal,
    pause: LIVE,
    isReplicated: true,
    read: (signal) => Promise.all([get('/api/users', signal), get('/api/session', signal)]),
    draw: whenChanged(([answer, session]) => draw(content, answer, session)),
  });
  view.append(h('div', { class: 'age' }, h('h1', {}, 'Users and roles'), poll.label(content)), content);
  await poll.first;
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
