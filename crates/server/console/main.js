// The frame: navigation, who is logged in, and which view is open.

import { get, logOut, Refused, Unreachable } from './api.js';
import { visible } from './bytes.js';
import { h, problem, replace } from './dom.js';
import { clearHealth, healthLine, pollHealth } from './health.js';
import { key, newKey } from './key.js';
import { keys } from './keys.js';
import { leases } from './leases.js';
import { readLink } from './links.js';
import { login } from './login.js';
import { overview } from './overview.js';
import { users } from './users.js';

/**
 * @typedef {{ release: string, apiVersion: string, member: string, hasUsers: boolean, user: string | null,
 *   joinsItself: boolean,
 *   isAdmin: boolean, hasLeader: boolean, unreached: string[] }} Session
 */
/** @typedef {{ user?: string | null, draft?: import('./key.js').Draft }} Kept */
/** @typedef {{ argument: Uint8Array, text: string, session: Session, kept: Kept }} Context */
/** @typedef {(view: HTMLElement, signal: AbortSignal, context: Context) => Promise<unknown>} View */

/** @type {Record<string, { title: string, tab: string, open: View }>} */
const VIEWS = {
  '': { title: 'Overview', tab: '', open: overview },
  keys: { title: 'Keys', tab: 'keys', open: keys },
  key: { title: 'Key', tab: 'keys', open: key },
  new: { title: 'New key', tab: 'keys', open: newKey },
  leases: { title: 'Leases', tab: 'leases', open: leases },
  users: { title: 'Users', tab: 'users', open: users },
};
const TABS = ['', 'keys', 'leases', 'users'];

const tabs = TABS.map((name) => h('a', { href: `#/${name}` }, VIEWS[name].title));
const nav = h('nav', { 'aria-label': 'Views' }, ...tabs);
const who = h('p', { class: 'who' });
const main = h('main', { id: 'main', tabindex: -1 });
/** Ends what the open view has begun. */
let leaving = new AbortController();
/**
 * What the open view has once more after a login that interrupts it.
 * @type {Kept}
 */
let kept = {};

/** @param {Event} [event] why a view is to be opened */
async function open(event) {
  leaving.abort();
  if (event?.type === 'hashchange' || event?.type === 'logout') {
    kept = {};
  }
  leaving = new AbortController();
  const { signal } = leaving;
  const place = h('div', { class: 'view' });
  try {
    /** @type {Session} */
    const session = await get('/api/session', signal);
    const { view, ...link } = readLink(location.hash);
    const { title, tab, open: show } = VIEWS[view] ?? VIEWS[''];
    const mustLogIn = session.hasUsers && !session.user;
    if (!mustLogIn && session.user !== kept.user) {
      // Another user may not be meant to see it.
      kept = { user: session.user };
    }
    document.title = `${title} · ${session.member || 'etch'}`;
    for (const [at, name] of TABS.entries()) {
      const isOpen = name === tab;
      isOpen ? tabs[at].setAttribute('aria-current', 'page') : tabs[at].removeAttribute('aria-current');
    }
    nav.hidden = mustLogIn;
    replace(who, ...greeting(session));
    replace(main, place);
    if (event?.type === 'hashchange') {
      window.scrollTo(0, 0);
      // The link that was followed may be gone, and the focus with it.
      document.activeElement === document.body && main.focus({ preventScroll: true });
    }
    mustLogIn ? clearHealth() : pollHealth(signal);
    if (mustLogIn) {
      return await login(place, signal, { session, done: open, hasDraft: kept.draft !== undefined });
    }
    await show(place, signal, { ...link, session, kept });
  } catch (error) {
    if (!signal.aborted) {
      const again = h('button', { type: 'button', onclick: open }, 'Try again');
      replace(main, place);
      place.append(problem(error), again);
    }
  }
}

/** @param {Session} session */
function greeting({ release, apiVersion, hasUsers, user, member }) {
  const leave = () => {
    logOut();
    open(new Event('logout'));
  };
  return [
    h('span', { class: 'member', title: `${release}, with the API of etcd ${apiVersion}` }, visible(member)),
    !hasUsers && h('a', { class: 'badge', href: '#/users' }, 'read only: authentication is off'),
    user && h('span', {}, visible(user)),
    user && h('button', { type: 'button', onclick: leave }, 'Log out'),
  ];
}

document.body.append(
  h('a', { class: 'skip', href: '#main', onclick: skip }, 'Skip to the content'),
  h(
    'header',
    {},
    h('a', { class: 'brand', href: '#/' }, h('img', { src: '/icon.svg', alt: '', width: 24, height: 24 }), 'etch'),
    nav,
    who,
  ),
  healthLine,
  main,
);

/** @param {Event} event */
function skip(event) {
  event.preventDefault();
  main.focus();
}

window.addEventListener('hashchange', open);
window.addEventListener('login', open);
// What a button asked for, and the server did not give.
window.addEventListener('unhandledrejection', (event) => {
  const { reason } = event;
  if (reason instanceof Refused || reason instanceof Unreachable) {
    event.preventDefault();
    main.firstElementChild?.prepend(problem(reason));
  }
});
// `/` leads to the search, and the arrow down to the first key.
window.addEventListener('keydown', (event) => {
  const { key, target } = event;
  const isAtRest = target === document.body || target === main;
  const next = { '/': '#search', ArrowDown: '#keys a' }[key];
  const element = next && /** @type {HTMLElement | null} */ (document.querySelector(next));
  if (isAtRest && element) {
    event.preventDefault();
    element.focus();
  }
});
open();
