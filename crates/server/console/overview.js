// The first view: the cluster's members and events, this member's space, load and latencies.

import { get } from './api.js';
import { visible } from './bytes.js';
import { Chart } from './chart.js';
import { archiveFacts, eventTable, memberDetails, memberTable, replicaTable, slowTable } from './cluster.js';
import { card, h, replace, svg } from './dom.js';
import { bytes, count, counted, millis, rate } from './format.js';
import { onCluster, pollHealth } from './health.js';
import { largestCard } from './largest.js';
import { remember } from './links.js';
import { LIVE, Poll } from './poll.js';
import { busiestCards } from './top.js';

/** @typedef {{ id: string, name: string }} Member */
/** @typedef {Record<string, (number | null)[]> & { from: number, at: number[] }} Samples */
/**
 * @typedef {{ member: string, leader: string | null, term: number, revision: number, compactRevision: number,
 *   keys: number, leases: number, watchers: number, connections: number, size: number, inUse: number,
 *   quota: number | null, members: Member[], samples: Samples }} Overview
 */

const KEPT = 360;
/** A section of which fewer pixels are left on the screen is not the one that the user reads. */
const SLIVER = 80;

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
 * The address holds the options `section`, `details` and `sort`.
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {import('./main.js').Context} context
 */
export async function overview(view, signal, { options }) {
  const facts = h('dl', { class: 'facts' });
  const [loadTitle, requestsTitle] = [1, 2].map(() => h('h2', {}));
  const charts = PLOTS.map(({ title, format }) => new Chart(title, format));
  const plots = h('div', { class: 'charts' }, ...charts.map((chart) => chart.element));
  /** @type {Samples | undefined} */
  let samples;
  /** @param {Overview} news */
  const draw = (news) => {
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
  const read = /** @param {AbortSignal} signal */ (signal) =>
    get(`/api/overview?samples=${samples ? samples.from + samples.at.length : 0}`, signal);
  const poll = new Poll({ signal, pause: LIVE, read, draw });
  const cluster = clusterCards(options, signal);
  const [largest, busiest] = [largestCard(signal), busiestCards(options, signal)];
  const group = /** @param {...Node} parts */ (...parts) => h('div', { class: 'view' }, ...parts);
  const [prefixes, users, clients] = busiest.cards;
  const sections = {
    members: cluster.members,
    events: cluster.events,
    load: group(h('div', { class: 'age' }, loadTitle, poll.label(plots, { isQuiet: true })), plots),
    cluster: group(h('h2', {}, 'Cluster'), cluster.replicas, cluster.archive, largest.element),
    requests: group(requestsTitle, cluster.slow),
    prefixes,
    users,
    clients,
  };
  await poll.first;
  view.append(
    h('h1', { class: 'hidden' }, 'Overview'),
    h('div', { class: 'numbers' }, poll.label(facts, { isQuiet: true, isReplicated: true }), facts),
    ...Object.values(sections),
  );
  const isScrolled = options.has('section') || history.state?.scroll;
  await Promise.all([largest.first, busiest.first, isScrolled && pollHealth().first]);
  const rememberSection = () => {
    const first = Object.entries(sections).find(([, element]) => element.getBoundingClientRect().bottom > SLIVER);
    remember({ section: facts.getBoundingClientRect().bottom <= SLIVER && (first?.[0] ?? '') });
  };
  document.addEventListener('scrollend', rememberSection, { signal });
  return Object.entries(sections).find(([name]) => name === options.get('section'))?.[1];
}

/**
 * The cards whose content comes with the cluster's health.
 * @param {URLSearchParams} options
 * @param {AbortSignal} signal
 */
function clusterCards(options, signal) {
  const [members, details] = [1, 2].map(() => h('div', { class: 'members' }));
  const ontoggle = () => signal.aborted || remember({ details: more.open });
  const summary = h('summary', {}, 'Addresses, memory and checks');
  const more = h('details', { class: 'more', open: options.has('details'), ontoggle }, summary, details);
  const [replicas, archive] = [1, 2].map(() => h('div', {}));
  const [events, slow] = [1, 2].map(() => h('div', { class: 'changes', tabindex: 0 }));
  const aged = /** @param {string} title @param {HTMLElement} content */ (title, content) =>
    card(title, [pollHealth().label(content, { isQuiet: true, signal })], content);
  const cards = {
    members: aged('Members', h('div', {}, members, more)),
    events: aged('Events', events),
    replicas: aged('Read replicas', replicas),
    archive: aged('Archive', archive),
    slow: aged('Slow requests', slow),
  };
  const hideEmpty = () => {
    cards.replicas.hidden = !replicas.hasChildNodes();
    cards.archive.hidden = !archive.hasChildNodes();
  };
  hideEmpty();
  onCluster(signal, (cluster) => {
    replace(members, memberTable(cluster.members));
    replace(details, memberDetails(cluster.members));
    replace(replicas, replicaTable(cluster.replicas));
    replace(archive, archiveFacts(cluster.members));
    replace(events, eventTable(cluster.events));
    replace(slow, slowTable(cluster.slow));
    hideEmpty();
  });
  return cards;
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
