// The frame: navigation, who is logged in, and which view is open.

import { get, logOut, Refused, Unreachable } from './api.js';
import { visible } from './bytes.js';
import { focusable, focusName, h, keepFocus, problem, replace, withCode } from './dom.js';
import { mayDiscard, newKey } from './editor.js';
import { healthLine, pollHealth, stopHealth } from './health.js';
import { key } from './key.js';
import { keys } from './keys.js';
import { leases } from './leases.js';
import { allKeysLink, readLink } from './links.js';
import { login } from './login.js';
import { overview } from './overview.js';
import { grants } from './permissions.js';
import { Poll, setHasLeader } from './poll.js';
import { users } from './users.js';

/**
 * @typedef {{ release: string, apiVersion: string, member: string, hasUsers: boolean, user: string | null,
 *   joinsItself: boolean,
 *   isAdmin: boolean, hasLeader: boolean, unreached: string[] }} Session
 */
/** @typedef {{ user?: string | null, draft?: import('./editor.js').Draft }} Kept */
/** @typedef {{ session: Session, granted: import('./users.js').Grant[] }} Login */
/** @typedef {Login & { argument: Uint8Array, text: string, options: URLSearchParams, kept: Kept }} Context */
/**
 * A view resolves when it has been drawn, and keeps itself up to date until the signal. It can resolve to the element
 * that its address refers to.
 * @typedef {(view: HTMLElement, signal: AbortSignal, context: Context) => Promise<unknown>} View
 */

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
/** Milliseconds after scrolling until the position is recorded. Browsers limit the rate of changes to the history. */
const SCROLL_REST = 100;
/** Milliseconds between two attempts to open a view. */
const RETRY = 2000;

const tabs = TABS.map((name) => h('a', { href: `#/${name}` }, VIEWS[name].title));
const nav = h('nav', { 'aria-label': 'Views' }, ...tabs);
const linkKeys = () => tabs[TABS.indexOf('keys')].setAttribute('href', allKeysLink());
const who = h('p', { class: 'who' });
const main = h('main', { id: 'main', tabindex: -1 });
/** Ends what the open view has begun. */
let leaving = new AbortController();
/**
 * What the open view has once more after a login that interrupts it.
 * @type {Kept}
 */
let kept = {};

/**
 * Opens the view of the address, as soon as the member serves.
 * @param {Event} [event] why a view is to be opened
 */
function open(event) {
  leaving.abort();
  if (event?.type === 'hashchange' || event?.type === 'logout') {
    kept = {};
  }
  if (event?.type === 'login' || event?.type === 'logout') {
    stopHealth();
  }
  leaving = new AbortController();
  const { signal } = leaving;
  const opened = new AbortController();
  const waiting = AbortSignal.any([signal, opened.signal]);
  const poll = new Poll({
    signal: waiting,
    pause: RETRY,
    timeout: 5 * RETRY,
    read: async (signal) => {
      /** @type {Session} */
      const session = await get('/api/session', signal);
      return { session, granted: await grants(session, signal) };
    },
    draw: (login) => {
      opened.abort();
      show(login, signal, event);
    },
  });
  poll.onAge(waiting, ({ error, whyOld }) => {
    if (error && !waiting.aborted) {
      const alert = h('p', { class: 'warning', role: 'alert' }, ...withCode(visible(whyOld)));
      replace(main, h('div', { class: 'view' }, alert, h('p', {}, 'This page keeps trying, and opens by itself.')));
    }
  });
}

/**
 * @param {Login} login
 * @param {AbortSignal} signal
 * @param {Event} [event]
 */
async function show({ session, granted }, signal, event) {
  const { view, ...link } = readLink(location.hash);
  const { title, tab, open: draw } = VIEWS[view] ?? VIEWS[''];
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
  linkKeys();
  nav.hidden = mustLogIn;
  replace(who, ...greeting(session));
  // A search opens a new view, in which its control gets the focus again. A link that was followed is gone.
  const restoreFocus = document.activeElement?.closest('[role=search]') && keepFocus(main);
  const place = h('div', { class: 'view' });
  main.replaceChildren(place);
  if (event?.type === 'hashchange') {
    window.scrollTo(0, 0);
    !restoreFocus && document.activeElement === document.body && main.focus({ preventScroll: true });
  }
  setHasLeader(session.hasLeader);
  if (mustLogIn) {
    stopHealth();
    return login(place, signal, { session, done: open, hasDraft: kept.draft !== undefined });
  }
  pollHealth();
  const left = history.state;
  const target = await draw(place, signal, { ...link, session, granted, kept });
  if (!signal.aborted) {
    restoreFocus?.();
    !left && target instanceof Element && target.scrollIntoView();
    keepPlace(left, signal);
  }
}

/**
 * Returns to the position and the link at which this entry of the browser's history was left, and records them from now
 * on. The browser cannot do it, because a view is drawn only after its requests.
 * @param {{ scroll: number, link?: string } | null} left
 * @param {AbortSignal} signal
 */
function keepPlace(left, signal) {
  if (left) {
    window.scrollTo(0, left.scroll);
    const link = focusable(main).find((element) => focusName(element) === left.link);
    [main, document.body].some((element) => element === document.activeElement) && link?.focus({ preventScroll: true });
  }
  /** @param {Event} [click] */
  const record = (click) => {
    const link = click?.target instanceof Element ? click.target.closest('main a') : null;
    signal.aborted || history.replaceState({ scroll: window.scrollY, link: link ? focusName(link) : undefined }, '');
  };
  let timer = 0;
  const recordSoon = () => {
    clearTimeout(timer);
    timer = window.setTimeout(record, SCROLL_REST);
  };
  window.addEventListener('scroll', recordSoon, { signal });
  window.addEventListener(
    'click',
    (click) => {
      clearTimeout(timer);
      record(click);
    },
    { signal, capture: true },
  );
}

/** @param {Session} session */
function greeting({ release, apiVersion, hasUsers, user, member }) {
  const leave = () => {
    if (mayDiscard(kept)) {
      logOut();
      history.replaceState(null, '', '#/');
      open(new Event('logout'));
    }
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

history.scrollRestoration = 'manual';
window.addEventListener('hashchange', (event) =>
  mayDiscard(kept) ? open(event) : history.pushState(null, '', event.oldURL),
);
window.addEventListener('beforeunload', (event) => kept.draft && event.preventDefault());
window.addEventListener('login', open);
window.addEventListener('separator', linkKeys);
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
