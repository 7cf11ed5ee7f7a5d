// The one way in which views read from the server: how often they read, and how they show the age of what they have read.

import { pause, Unreachable } from './api.js';
import { h, replace } from './dom.js';
import { asOf } from './format.js';

/** The pause of a poll that reads only on request. */
export const NEVER = Number.POSITIVE_INFINITY;
// All times are in milliseconds.
/** A poll with a longer pause is not called live. A poll that has failed is repeated at least this often. */
export const LIVE = 5000;
/** The shortest pause between two readings of something that keeps changing. */
const SOON = 500;
/** How long a reading may be overdue before the last one counts as old. */
const SLACK = 8000;
const TIMEOUT = 60_000;
/** Polls compare the clock in this interval, because a timer does not count the time that a computer sleeps. */
const TICK = 250;
/** How long a pressed mouse button delays a drawing. */
const HOLD = 2000;

let hasLeader = true;

/**
 * Records whether the member has a leader. Without a leader it still answers, but misses the cluster's changes.
 * @param {boolean} has
 */
export function setHasLeader(has) {
  hasLeader = has;
}

/** @param {number} time */
const since = (time) => Math.abs(Date.now() - time);

/**
 * @template T
 * @typedef {object} Options
 * @property {AbortSignal} signal ends the poll
 * @property {number} pause between two readings
 * @property {(signal: AbortSignal) => Promise<T>} read
 * @property {(value: T) => void} draw
 * @property {boolean} [isReplicated] whether the value is the cluster's data, and so depends on a leader
 * @property {number} [timeout] of a reading
 */
/**
 * `whyOld` is empty if the last reading is as recent as the poll promises. `readAt` is 0 before the first reading.
 * @typedef {{ readAt: number, isLive: boolean, whyOld: string, error?: Error }} Age
 */

/**
 * Reads and draws a value again and again while the page is seen, also after errors. Two readings never overlap, and
 * the pause is at least as long as the last reading, so that a large list does not keep the server busy.
 * @template T
 */
export class Poll {
  #options;
  #events = new EventTarget();
  /** @type {AbortController | undefined} */
  #running;
  #latest = Promise.resolve();
  #isWoken = false;
  #readAt = 0;
  #endedAt = 0;
  #took = 0;
  #hadLeader = true;
  /** @type {Error | undefined} */
  #error;

  /**
   * Starts the first reading.
   * @param {Options<T>} options
   */
  constructor(options) {
    this.#options = options;
    /** The pause between two readings. It may be changed. */
    this.pause = options.pause;
    const { signal } = options;
    if (!signal.aborted) {
      const timer = setInterval(() => this.#tick(), TICK);
      document.addEventListener('visibilitychange', () => this.#tick(), { signal });
      signal.addEventListener('abort', () => {
        clearInterval(timer);
        // The view stays on the screen until the next view can be opened.
        this.#tell();
      });
    }
    /** Resolves when the first reading has been drawn, or has failed. */
    this.first = this.refresh();
  }

  /** Reads at once, in place of a reading that is under way. Resolves when the value is drawn, or the reading has failed. */
  refresh() {
    this.#latest = this.#run();
    return this.#latest;
  }

  /** Reads soon, because the value has probably changed. */
  wake() {
    this.#isWoken = true;
    this.#tick();
  }

  /**
   * Calls `show` now, and whenever the age changes.
   * @param {AbortSignal | undefined} signal
   * @param {(age: Age) => void} show
   * @param {boolean} [isReplicated] overrides the poll's option, for a part of its value
   */
  onAge(signal, show, isReplicated = this.#options.isReplicated) {
    const update = whenChanged(show);
    this.#events.addEventListener('age', () => update(this.#age(isReplicated)), { signal });
    update(this.#age(isReplicated));
  }

  /**
   * Returns a label that says how old the last reading is, and greys out `content` while that reading is too old.
   * @param {Element} content
   * @param {{ isQuiet?: boolean, signal?: AbortSignal, isReplicated?: boolean }} [options] a quiet label, for a page
   *   with many of them, is empty while the poll is live, and is not announced. `signal` is for a poll that outlives the
   *   label
   */
  label(content, { isQuiet = false, signal, isReplicated } = {}) {
    const label = h('span', { class: 'sum' });
    const draw = whenChanged((/** @type {{ time: string, whyOld: string }} */ { time, whyOld }) => {
      const warning = whyOld && h('span', { class: 'stale', role: !isQuiet && 'alert' }, time && `${time}. `, whyOld);
      replace(label, warning || time);
      content.classList.toggle('old', whyOld !== '');
    });
    const show = (/** @type {Age} */ { readAt, isLive, whyOld }) =>
      draw({ time: isLive ? (isQuiet ? '' : 'Live') : readAt ? asOf(readAt) : '', whyOld });
    this.onAge(signal, show, isReplicated);
    return label;
  }

  /**
   * @param {boolean | undefined} isReplicated
   * @returns {Age}
   */
  #age(isReplicated) {
    const { signal } = this.#options;
    const [readAt, error] = [this.#readAt, this.#error];
    let whyOld = '';
    if (error) {
      whyOld = error.message.replace(/\n+/g, ' ');
    } else if (readAt && since(readAt) > Math.max(this.pause, this.#took) + SLACK) {
      whyOld = 'The server has not answered yet.';
    } else if (readAt && isReplicated && !(hasLeader && this.#hadLeader)) {
      whyOld = 'Without a leader, this member may have missed changes.';
    }
    return { readAt, error, whyOld, isLive: readAt > 0 && !whyOld && this.pause <= LIVE && !signal.aborted };
  }

  #tell() {
    this.#events.dispatchEvent(new Event('age'));
  }

  #tick() {
    const wanted = this.#isWoken ? SOON : this.#error ? Math.min(this.pause, LIVE) : this.pause;
    if (!this.#running && !document.hidden && since(this.#endedAt) >= Math.max(wanted, this.#took)) {
      this.refresh();
    }
    this.#tell();
  }

  /** @returns {Promise<void>} */
  async #run() {
    const { signal, read, draw, timeout = TIMEOUT } = this.#options;
    if (signal.aborted) {
      return;
    }
    this.#running?.abort();
    this.#running = new AbortController();
    this.#isWoken = false;
    const ended = AbortSignal.any([signal, this.#running.signal]);
    const [start, hadLeader] = [Date.now(), hasLeader];
    const outcome = await read(AbortSignal.any([ended, AbortSignal.timeout(timeout)])).then(
      (value) => ({ value }),
      (/** @type {Error} */ error) => ({ error: error.name === 'TimeoutError' ? new Unreachable() : error }),
    );
    const end = Date.now();
    // To replace an element below a pressed mouse button would lose the click.
    while (document.querySelector('main:active') && since(end) < HOLD) {
      await pause(50);
    }
    if (ended.aborted) {
      return signal.aborted ? undefined : this.#latest;
    }
    [this.#running, this.#endedAt] = [undefined, end];
    if ('error' in outcome) {
      [this.#error, this.#took] = [outcome.error, 0];
    } else {
      draw(outcome.value);
      [this.#error, this.#took, this.#readAt] = [undefined, Math.min(Math.abs(end - start), timeout), end];
      this.#hadLeader = hadLeader;
    }
    this.#tell();
  }
}

/**
 * Returns a function that calls `draw` only if its argument differs from the last one. Screen readers announce each
 * new element, and lose their place in a replaced one.
 * @template T
 * @param {(value: T) => void} draw
 * @returns {(value: T) => void}
 */
export function whenChanged(draw) {
  /** @type {string | undefined} */
  let drawn;
  return (value) => {
    const text = JSON.stringify([value], (_, part) => (part instanceof Error ? part.message : part));
    if (text !== drawn) {
      drawn = text;
      draw(value);
    }
  };
}
