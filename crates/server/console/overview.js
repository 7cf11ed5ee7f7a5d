// The first view: what needs attention, the cluster's members, this member's space, load and latencies.

import { get, repeat, Unreachable } from './api.js';
import { visible } from './bytes.js';
import { Chart } from './chart.js';
import { h, replace, svg, table } from './dom.js';
import { bytes, count, counted, millis, rate } from './format.js';
import { top } from './top.js';

/** @typedef {{ id: string, name: string, isLearner: boolean, isReached: boolean, clientUrls: string[], peerUrls: string[] }} Member */
/** @typedef {Record<string, (number | null)[]> & { from: number, at: number[] }} Samples */
/**
 * @typedef {{ member: string, leader: string | null, term: number, revision: number, compactRevision: number,
 *   keys: number, leases: number, watchers: number, connections: number, size: number, inUse: number,
 *   quota: number | null, members: Member[], alarms: { kind: string, member: string }[], samples: Samples }} Overview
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

const ALARMS = /** @type {Record<string, string>} */ ({
  NOSPACE: 'The space quota is used up: the cluster refuses writes. Free space, then run: etchctl alarm disarm',
  CORRUPT: 'The data of the members differ: the cluster refuses requests until this member is replaced.',
});

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 */
export async function overview(view, signal) {
  const alerts = h('div', { role: 'alert' });
  const facts = h('dl', { class: 'facts' });
  const members = h('div', {});
  const users = h('div', {});
  const charts = PLOTS.map(({ title, format }) => new Chart(title, format));
  // Screen readers read them out whenever they are put there: only if they are new.
  const warn = /** @param {string[]} texts */ (texts) => {
    if (texts.join('') !== alerts.textContent) {
      replace(alerts, ...texts.map((text) => h('p', { class: 'warning' }, text)));
    }
  };
  /** @type {Samples | undefined} */
  let samples;
  const load = async () => {
    const next = samples ? samples.from + samples.at.length : 0;
    /** @type {Overview} */
    const news = await get(`/api/overview?samples=${next}`, signal);
    for (const member of news.members) {
      member.name = visible(member.name);
    }
    news.members.sort((a, b) => a.name.localeCompare(b.name));
    samples = joined(samples, news.samples);
    warn(warnings(news));
    replace(facts, ...numbers(news));
    replace(members, memberTable(news));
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
    alerts,
    facts,
    h('section', { class: 'card' }, h('h2', {}, 'Members'), members),
    h('div', { class: 'charts' }, ...charts.map((chart) => chart.element)),
    users,
  );
  const showUsers = await top(users, signal);
  await repeat(PAUSE, signal, async () => {
    await Promise.all([load(), showUsers()]).catch((error) => {
      if (error instanceof Unreachable) {
        warn(['This member does not answer. What is shown is old.']);
      }
    });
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
 * @param {Overview} overview
 * @returns {string[]}
 */
function warnings({ leader, alarms, members }) {
  const lost = members.filter((member) => !member.isReached).map((member) => member.name || member.id);
  return [
    leader ? '' : 'There is no leader: the cluster takes no writes until most of its members reach each other.',
    lost.length ? `This member does not reach ${lost.join(', ')}.` : '',
    ...alarms.map(({ kind, member }) => `${kind} (${nameOf(members, member)}): ${ALARMS[kind] ?? ''}`),
  ].filter(Boolean);
}

/**
 * @param {Member[]} members
 * @param {string | null} id
 */
const nameOf = (members, id) => members.find((member) => member.id === id)?.name || id || 'none';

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
    fact('Revision', count(overview.revision), h('small', {}, compacted(overview.compactRevision))),
    fact('Watchers', count(overview.watchers), h('small', {}, counted(overview.connections, 'connection'))),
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
const compacted = (revision) => (revision > 0 ? `history from ${count(revision)}` : 'whole history');

/** @param {Overview} overview */
function memberTable({ members, leader, member }) {
  const role = /** @param {Member} row */ (row) =>
    row.isLearner ? 'Learner' : row.id === leader ? 'Leader' : 'Follower';
  const state = /** @param {Member} row */ (row) =>
    row.id === member
      ? 'this member'
      : h('span', { class: row.isReached ? 'good' : 'bad' }, row.isReached ? 'connected' : 'not reached');
  const columns = ['Name', 'Role', 'State', 'Client URLs', 'Peer URLs', 'ID'].map((title) => ({ title }));
  const rows = members.map((row) => [
    h('b', {}, row.name || 'not started'),
    role(row),
    state(row),
    row.clientUrls.join(' ') || 'none',
    row.peerUrls.join(' '),
    h('code', {}, row.id),
  ]);
  return table('Members', columns, rows);
}
