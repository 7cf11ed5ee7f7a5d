// Requests to the server that the page came from, with the token of the user who is logged in. It is kept for this tab
// alone, and sent in a header: other sites' pages cannot make the browser send it.

const TOKEN = 'token';
const USER = 'user';
const PERMISSION_DENIED = 7;
const UNAUTHENTICATED = 16;
/** After these answers one has to log in. */
const LOGIN_NEEDED = ['etcdserver: user name is empty', 'etcdserver: revision of auth store is old'];
/** The server's messages that tell a user of the console too little. */
const REWORDED = new Map([
  ['permission denied', 'Your roles do not allow this (permission denied).'],
  ['context deadline exceeded', 'The cluster did not answer in time.'],
]);

/** An answer that says no. */
export class Refused extends Error {
  /**
   * @param {number} status
   * @param {number} code
   * @param {string} message
   */
  constructor(status, code, message) {
    const text = message.replace(/^(rpc error: code = \w+ desc = )?(etcdserver: )?/, '');
    super(REWORDED.get(text) ?? text);
    this.status = status;
    this.isDenied = code === PERMISSION_DENIED;
    this.needsLogin = code === UNAUTHENTICATED || LOGIN_NEEDED.includes(message);
  }
}

/**
 * For `catch`: turns a lack of permission into no result.
 * @param {unknown} error
 */
export function ignoreDenial(error) {
  if (!(error instanceof Refused && error.isDenied)) {
    throw error;
  }
  return undefined;
}

/** No answer at all. */
export class Unreachable extends Error {
  constructor() {
    super('The server does not answer.');
  }
}

/** @returns {HeadersInit} */
function headers() {
  const token = sessionStorage.getItem(TOKEN);
  return token ? { authorization: token } : {};
}

/**
 * @param {string} path
 * @param {RequestInit} options
 */
async function ask(path, options) {
  const response = await fetch(path, { headers: headers(), credentials: 'omit', ...options }).catch((error) => {
    throw options.signal?.aborted ? error : new Unreachable();
  });
  if (response.ok) {
    return response;
  }
  // The server sends no HTML with an error, so this is the page of a reverse proxy that cannot reach the server.
  if (response.status >= 500 && response.headers.get('content-type')?.startsWith('text/html')) {
    throw new Unreachable();
  }
  const text = await response.text();
  let error = { code: 0, message: text.trim() };
  try {
    const answer = JSON.parse(text);
    error = answer.error ?? answer;
  } catch {
    // It is no JSON, and shown as it is.
  }
  const refused = new Refused(response.status, error.code, error.message ?? response.statusText);
  if (refused.needsLogin) {
    sessionStorage.removeItem(TOKEN);
    window.dispatchEvent(new Event('login'));
  }
  throw refused;
}

/**
 * Asks a route of the console's own.
 * @param {string} path
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function get(path, signal) {
  return (await ask(path, { signal })).json();
}

/**
 * The same for one with parameters.
 * @param {string} path
 * @param {object} request
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function post(path, request, signal) {
  return (await ask(path, { method: 'POST', body: JSON.stringify(request), signal })).json();
}

/**
 * Makes a call of the JSON API.
 * @param {string} method its path below `/v3/`
 * @param {object} request
 * @param {AbortSignal} [signal]
 * @returns {Promise<any>}
 */
export async function call(method, request, signal) {
  return (await stream(method, request, signal)).json();
}

/**
 * The same for a call with many answers: one on each line of the body.
 * @param {string} method
 * @param {object} request
 * @param {AbortSignal} [signal]
 */
export function stream(method, request, signal) {
  return ask(`/v3/${method}`, { method: 'POST', body: JSON.stringify(request), signal });
}

/**
 * @param {string} name
 * @param {string} password
 */
export async function logIn(name, password) {
  const { token } = await call('auth/authenticate', { name, password });
  sessionStorage.setItem(TOKEN, token);
  sessionStorage.setItem(USER, name);
}

export function logOut() {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.removeItem(USER);
}

/** The user who has logged in last in this tab, and has not logged out. That login may have ended. */
export const lastUser = () => sessionStorage.getItem(USER);

/** @param {number} time in milliseconds */
export const pause = (time) => new Promise((resolve) => setTimeout(resolve, time));

/**
 * Waits until the page is seen: a tab in the background has no use for news.
 * @param {AbortSignal} signal
 * @returns {Promise<void>}
 */
export function isSeen(signal) {
  return new Promise((resolve) => {
    if (!document.hidden || signal.aborted) {
      return resolve();
    }
    const look = new AbortController();
    const done = () => {
      if (!document.hidden || signal.aborted) {
        look.abort();
        resolve();
      }
    };
    document.addEventListener('visibilitychange', done, { signal: look.signal });
    signal.addEventListener('abort', done, { signal: look.signal });
  });
}
