// Follows the changes of a range of keys.

import { isSeen, pause, Refused, stream } from './api.js';
import { toBase64 } from './bytes.js';

/** @typedef {{ key: string, value?: string, mod_revision: string, create_revision: string, version: string, lease?: string }} KeyValue */
/** @typedef {{ type?: 'DELETE', kv: KeyValue, prev_kv?: KeyValue }} Change */

const PAUSE = 2000;
/** The gRPC code with which a stopping member ends its streams. */
const UNAVAILABLE = 14;

/**
 * Reports all changes from a revision on, until the signal. It goes on where it was after a lost connection, and rests
 * while the page is not seen. It reports an empty list when it has connected, and when it has lost its connection.
 * @param {{ key: Uint8Array, end?: Uint8Array, from: number, withPrevious?: boolean }} range `from` is 0 for the next change
 * @param {AbortSignal} signal
 * @param {(changes: Change[]) => void} report
 * @returns {Promise<'compacted' | undefined>} whether changes were missed, as their history is gone
 * @throws {Refused}
 */
export async function watch({ key, end, from, withPrevious }, signal, report) {
  let next = from;
  while (!signal.aborted) {
    await isSeen(signal);
    const hidden = new AbortController();
    const leave = () => document.hidden && hidden.abort();
    document.addEventListener('visibilitychange', leave, { signal: hidden.signal });
    const request = {
      key: toBase64(key),
      range_end: end && toBase64(end),
      start_revision: String(next),
      prev_kv: withPrevious,
    };
    try {
      const answer = await stream('watch', { create_request: request }, AbortSignal.any([signal, hidden.signal]));
      for await (const { result, error } of lines(answer)) {
        if (error?.code === UNAVAILABLE) {
          break;
        }
        if (error) {
          throw new Refused(0, error.code, error.message);
        }
        if (result.compact_revision) {
          return 'compacted';
        }
        if (result.canceled) {
          throw new Refused(0, 0, result.cancel_reason ?? 'the watch has ended');
        }
        if (result.created) {
          report([]);
        }
        if (result.events) {
          report(result.events);
          // The header names the newest revision of the store, which this watch may not have reached.
          next = Number(result.events.at(-1).kv.mod_revision) + 1;
        }
      }
    } catch (error) {
      if (error instanceof Refused && error.status !== 503) {
        throw error;
      }
      // The connection is lost, or the page is hidden or left.
    } finally {
      hidden.abort();
    }
    if (!signal.aborted && !document.hidden) {
      report([]);
      await pause(PAUSE);
    }
  }
}

/**
 * The values of a body with one on each line.
 * @param {Response} response
 * @returns {AsyncGenerator<any>}
 */
async function* lines(response) {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let part = await reader?.read(); part && !part.done; part = await reader?.read()) {
    const whole = (rest + part.value).split('\n');
    rest = whole.pop() ?? '';
    for (const line of whole.filter(Boolean)) {
      yield JSON.parse(line);
    }
  }
}
