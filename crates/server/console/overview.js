// The first view: the cluster's members and events, this member's space, load and latencies.

import { get, repeat } from './api.js';
import { visible } from './bytes.js';
import { Chart } from './chart.js';
import { archiveCard, eventTable, memberDetails, memberTable, replicaCard, slowTable } from './cluster.js';
import { h, replace, svg } from './dom.js';
import { bytes, count, counted, millis, rate } from './format.js';
import { onCluster } from './health.js';
import { top } from './top.js';

/** @typedef {{ id: string, name: string }} Member */
/** @typedef {Record<string, (number | null)[]> & { from: number, at: number[] }} Samples */
/**
 * @typedef {{ member: string, leader: string | null, term: number, revision: number, compactRevision: number,
 *   keys: number, leases: number, watchers: number, connections: number, size: number, inUse: number,
 *   quota: number | null, members: Member[], samples: Samples }} Overview
 */

const PAUSE = 5000;
const KEPT = 360;

/** Each plot: its title, how its numbers look, its lines by the names of their samples. */
const PLOTS = [
  { title: 'Database size', format: bytes, lines: { inUse: 'In use', size: 'File' } },
  { title: 'Requests', format: rate, lines: { reads: 'Reads', writes: 'Writes' } },
  { title: 'Request latency, 99th percentile', format: millis, lines: { readMs: 'Reads', writeMs: 'Writes' } },
  { title: 'Disk latency, 99th percentile', format: millis, lines: { syncMs: 'Log', commitMs: 'Database' } },
  { title: 'Watch events', format: rate, lines: { events: 'Sent' } },
  { title: 'Failed requests', format: rate, lines: { failures: 'Failed' } },
];

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function overview(view, signal) {
  const facts = h('dl', { class: 'facts' });
  const [members, details] = [1, 2].map(() => h('div', { class: 'members' }));
  const more = h('details', { class: 'more' }, h('summary', {}, 'Addresses, memory and checks'), details);
  const [replicas, archive, sizes] = [1, 2, 3].map(() => h('div', {}));
  const [events, slow] = [1, 2].map(() => h('div', { class: 'changes', tabindex: 0 }));
  onCluster(signal, (cluster) => {
    replace(members, memberTable(cluster.members));
    replace(details, memberDetails(cluster.members));
    replace(replicas, replicaCard(cluster.replicas));
    replace(archive, archiveCard(cluster.members));
    replace(events, eventTable(cluster.events));
    replace(slow, slowTable(cluster.slow));
  });
  const card = /** @param {string} title @param {HTMLElement} content */ (title, content) =>
    h('section', { class: 'card' }, h('h2', {}, title), content);
  const users = h('div', { class: 'view' });
  const [loadTitle, requestsTitle] = [1, 2].map(() => h('h2', {}));
  const charts = PLOTS.map(({ title, format }) => new Chart(title, format));
  /** @type {Samples | undefined} */
  let samples;
  const load = async () => {
    const next = samples ? samples.from + samples.at.length : 0;
    /** @type {Overview} */
    const news = await get(`/api/overview?samples=${next}`, signal);
    for (const member of news.members) {
      member.name = visible(member.name);
    }
    const own = ownName(news);
    replace(loadTitle, `Load on ${own}`);
    replace(requestsTitle, `Requests to ${own}`);
    samples = joined(samples, news.samples);
    replace(facts, ...numbers(news));
    for (const [at, { lines }] of PLOTS.entries()) {
      const { at: times, ...columns } = samples;
      charts[at].show(
        times,
        Object.entries(lines).map(([key, name]) => ({ name, values: columns[key] })),
      );
    }
  };
  await load();
  view.append(
    h('h1', { class: 'hidden' }, 'Overview'),
    facts,
    card('Members', h('div', {}, members, more)),
    card('Events', events),
    loadTitle,
    h('div', { class: 'charts' }, ...charts.map((chart) => chart.element)),
    h('h2', {}, 'Cluster'),
    replicas,
    archive,
    sizes,
    requestsTitle,
    card('Slow requests', slow),
    users,
  );
  const showUsers = await top(sizes, users, signal);
  repeat(PAUSE, signal, async () => {
    // The line of the cluster's health tells if the member does not answer.
    await Promise.all([load(), showUsers()]).catch(() => {});
  });
}

/**
 * The samples of before and the new ones. If the member has started anew, they begin again.
 * @param {Samples | undefined} old
 * @param {Samples} news
 * @returns {Samples}
 */
function joined(old, news) {
  if (!old || old.from + old.at.length !== news.from) {
    return news;
  }
  const dropped = Math.max(old.at.length + news.at.length - KEPT, 0);
  const columns = Object.keys(news)
    .filter((name) => name !== 'from')
    .map((name) => [name, [...old[name], ...news[name]].slice(dropped)]);
  return { ...Object.fromEntries(columns), from: old.from + dropped };
}

/**
 * @param {Member[]} members
 * @param {string | null} id
 */
const nameOf = (members, id) => members.find((member) => member.id === id)?.name || id || 'none';

/**
 * A read replica is not in the list of members.
 * @param {Overview} overview
 */
const ownName = ({ members, member }) => members.find(({ id }) => id === member)?.name || 'this server';

/** @param {Overview} overview */
function numbers(overview) {
  const { quota, inUse, leader, member, members } = overview;
  const fact = /** @param {string} name @param {(Node | string | false)[]} value */ (name, ...value) =>
    h('div', { class: 'card' }, h('dt', {}, name), h('dd', {}, ...value));
  const share = quota ? inUse / quota : 0;
  const percent = share > 0 && share < 0.01 ? 'under 1 %' : `${Math.round(share * 100)} %`;
  return [
    fact(
      'Leader',
      nameOf(members, leader),
      h('small', {}, leader === member ? 'this member' : `term ${overview.term}`),
    ),
    fact(
      'Space in use',
      bytes(inUse),
      h('small', {}, quota ? `${percent} of ${bytes(quota)}` : 'no quota'),
      !!quota && bar(share),
    ),
    fact('Keys', count(overview.keys), h('small', {}, counted(overview.leases, 'lease'))),
    fact('Revision', String(overview.revision), h('small', {}, compacted(overview.compactRevision))),
    fact(
      `Watchers on ${ownName(overview)}`,
      count(overview.watchers),
      h('small', {}, counted(overview.connections, 'connection')),
    ),
  ];
}

/** @param {number} share */
function bar(share) {
  const full = svg('rect', {
    class: share > 0.8 ? 'used high' : 'used',
    width: `${Math.min(share, 1) * 100}%`,
    height: 6,
  });
  return svg('svg', { class: 'bar', 'aria-hidden': 'true' }, svg('rect', { width: '100%', height: 6 }), full);
}

/** @param {number} revision */
const compacted = (revision) => (revision > 0 ? `history from ${revision}` : 'whole history');
