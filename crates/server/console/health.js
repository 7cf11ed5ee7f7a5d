// The line on every page that says whether all is well, and if not, what to do. It polls the cluster for all views.

import { get, Refused, repeat } from './api.js';
import { visible } from './bytes.js';
import { h, replace, withCode } from './dom.js';
import { counted } from './format.js';

/** @typedef {import('./cluster.js').Cluster} Cluster */
/** @typedef {{ isEmergency: boolean, text: string, advice: string }} Problem */

/** Milliseconds between two polls. */
const PAUSE = 2500;
/** An older answer says nothing about now. A poll takes some seconds if other members hang. */
const MAX_AGE = 10_000;
const OLD = { isEmergency: false, text: 'What is shown is old.', advice: 'This member has not answered yet.' };
const SILENT = {
  isEmergency: true,
  text: 'This member does not answer, so what is shown is old.',
  advice: 'Check its process, or open the console of another member.',
};

export const healthLine = h('div', { id: 'health', 'aria-live': 'polite' });
/** @type {Cluster | undefined} */
let newest;
let drawnAt = 0;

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

/** Forgets what the last user was allowed to see. */
export function clearHealth() {
  newest = undefined;
  replace(healthLine);
}

/** @param {AbortSignal} signal */
export async function pollHealth(signal) {
  // A tab in the background does not poll, and the timers of a sleeping computer do not run.
  const expire = () => Date.now() - drawnAt > MAX_AGE && healthLine.querySelector('.well') && draw([OLD]);
  const timer = setInterval(expire, 500);
  signal.addEventListener('abort', () => clearInterval(timer));
  document.addEventListener('visibilitychange', expire, { signal });
  const poll = async () => {
    try {
      /** @type {Cluster} */
      const cluster = await get('/api/cluster', AbortSignal.any([signal, AbortSignal.timeout(MAX_AGE)]));
      [newest, drawnAt] = [cluster, Date.now()];
      draw(cluster.problems, cluster);
      healthLine.dispatchEvent(new Event('cluster'));
    } catch (error) {
      if (error instanceof Refused) {
        // A member that does not serve answers with several paragraphs.
        const advice = visible(error.message.replace(/\n+/g, ' '));
        error.needsLogin || draw([{ ...OLD, isEmergency: true, advice }]);
      } else if (!signal.aborted) {
        draw([SILENT]);
      }
    }
  };
  await poll();
  await repeat(PAUSE, signal, poll);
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
