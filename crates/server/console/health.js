// The line on every page that says whether all is well, and if not, what to do. It polls the cluster for all views.

import { get, Refused } from './api.js';
import { visible } from './bytes.js';
import { h, replace, withCode } from './dom.js';
import { counted } from './format.js';
import { Poll, setHasLeader } from './poll.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {{ isEmergency: boolean, text: string, advice: string }} Problem */

/** Milliseconds between two polls. */
const PAUSE = 2500;
/** A poll takes some seconds if other members hang. */
const TIMEOUT = 10_000;
const OLD = { isEmergency: false, text: 'What is shown is old.', advice: 'This member has not answered yet.' };
const SILENT = {
  isEmergency: true,
  text: 'This member does not answer, so what is shown is old.',
  advice: 'Check its process, or open the console of another member.',
};

export const healthLine = h('div', { id: 'health', 'aria-live': 'polite' });
/** @type {Cluster | undefined} */
let newest;
/**
 * The poll belongs to the login, not to a view: it must also run while no view can be opened.
 * @type {{ poll: Poll<Cluster>, stop: AbortController } | undefined}
 */
let running;

/**
 * Calls `show` with the state of the cluster, now and after each poll.
 * @param {AbortSignal} signal
 * @param {(cluster: Cluster) => void} show
 */
export function onCluster(signal, show) {
  const update = () => newest && show(newest);
  healthLine.addEventListener('cluster', update, { signal });
  update();
}

/** Stops the poll, and forgets what the last user was allowed to see. */
export function stopHealth() {
  running?.stop.abort();
  [running, newest] = [undefined, undefined];
  replace(healthLine);
}

/** Starts the poll, unless it runs already, and returns it. */
export function pollHealth() {
  if (!running) {
    const stop = new AbortController();
    const poll = new Poll({
      signal: stop.signal,
      pause: PAUSE,
      timeout: TIMEOUT,
      read: (signal) => get('/api/cluster', signal),
      draw: (/** @type {Cluster} */ cluster) => {
        newest = cluster;
        setHasLeader(cluster.hasLeader);
        healthLine.dispatchEvent(new Event('cluster'));
      },
    });
    poll.onAge(stop.signal, ({ error, whyOld }) => {
      if (error) {
        draw([error instanceof Refused ? { ...OLD, isEmergency: true, advice: visible(whyOld) } : SILENT]);
      } else if (newest) {
        whyOld ? draw([OLD]) : draw(newest.problems, newest);
      }
    });
    running = { poll, stop };
  }
  return running.poll;
}

/**
 * @param {Problem[]} problems the worst first
 * @param {Cluster} [cluster] if the member has answered
 */
function draw([worst, ...others], cluster) {
  const words = /** @param {Problem} problem */ ({ text, advice }) => [
    h('b', {}, ...withCode(visible(text))),
    ...withCode(` ${advice}`),
  ];
  const list = h('ul', {}, ...others.map((problem) => h('li', {}, ...words(problem))));
  const open = healthLine.querySelector('details')?.open;
  const details = others.length > 0 && h('details', { open }, h('summary', {}, `Details (${others.length})`), list);
  const members = counted(cluster?.members.length ?? 0, 'member');
  const line =
    worst && (worst.isEmergency || !cluster?.healthy)
      ? h('div', { class: worst.isEmergency ? 'emergency' : 'warning' }, ...words(worst), details)
      : h(
          'div',
          { class: 'well' },
          worst ? `The cluster is healthy: ${members}.` : `All is well: ${members}, with a leader and no alarm.`,
          ...(cluster?.notes ?? []).flatMap(({ text }) => withCode(` ${visible(text)}`)),
          worst && h('p', {}, h('mark', {}, 'Warning'), ' ', ...words(worst)),
          details,
        );
  // Screen readers announce each new element, so an unchanged text stays.
  line.textContent !== healthLine.textContent && replace(healthLine, line);
}
