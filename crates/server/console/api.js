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
/** Milliseconds after which the page stops waiting for the result of a change. The server gives up sooner. */
const WRITE_TIMEOUT = 30_000;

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
 * Makes a call that changes something. If its result is unknown, the error says so.
 * @param {string} method
 * @param {object} request
 */
export async function write(method, request) {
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
 * Does something again and again, with pauses before it, while the page is seen.
 * @param {number} time of a pause, in milliseconds
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} work
 */
export async function repeat(time, signal, work) {
  while (!signal.aborted) {
    await pause(time);
    await isSeen(signal);
    if (!signal.aborted) {
      await work();
    }
  }
}

/**
 * Returns a function that has `work` done soon. Two runs never overlap, and the pause between them grows with the time
 * that a run takes, so that a large list does not keep the server busy.
 * @param {number} time the shortest pause, in milliseconds
 * @param {AbortSignal} signal
 * @param {() => unknown} work must handle its own errors
 */
export function throttled(time, signal, work) {
  let [isDue, isRunning] = [false, false];
  return async () => {
    isDue = true;
    while (isDue && !isRunning && !signal.aborted) {
      [isDue, isRunning] = [false, true];
      const start = performance.now();
      await work();
      await pause(Math.max(time, 2 * (performance.now() - start)));
      isRunning = false;
    }
  };
}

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
