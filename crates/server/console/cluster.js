// The parts of the overview about the whole cluster: members, the archive, events, and this member's slow requests.

import { visible } from './bytes.js';
import { h, table, withCode } from './dom.js';
import { ago, bytes, count, millis, moment, rate } from './format.js';

/** @typedef {{ lagMs: number, oldest: number, lastTrial: number, lastFailure: number }} Archive */
/**
 * @typedef {{ uptimeMs: number, memory: number, memoryLimit: number | null, archive: Archive | null,
 *   certificate: { subject: string, expires: number } | null }} Vitals
 */
/**
 * Times are seconds since 1970.
 * @typedef {{ is_on: boolean, checksummed_percent: number, scrubbed_at: number | null, compared_at: number | null,
 *   damage: string | null, difference: string | null, uncompared: string | null }} Integrity
 */
/**
 * @typedef {{ name: string, id: string | null, clientUrls: string[], peerUrl: string, state: string, role: string,
 *   isSelf: boolean, program: string | null, version: string | null, reason: string | null, lag: number | null, size: number | null,
 *   load: number | null, syncMs: number | null, vitals: Vitals | null, integrity: Integrity | null }} Member
 */
/**
 * @typedef {{ name: string, source: string, client_urls: string[], version: string, revision: number,
 *   lag_entries: number, lag_ms: number }} Replica
 */
/** @typedef {{ at: number, tookMs: number, method: string, client: string, content: string }} Slow */
/**
 * @typedef {{ problems: import('./health.js').Problem[], members: Member[], events: { at: number, text: string }[],
 *   notes: import('./health.js').Problem[], replicas: Replica[], healthy: boolean, hasLeader: boolean,
 *   slow: Slow[] | null }} Cluster
 */

const NUMBER = /** @type {const} */ ('number');

/**
 * @param {number | null | undefined} value
 * @param {(value: number) => string} format
 */
const known = (value, format) => (typeof value === 'number' ? format(value) : '–');

/**
 * The cells for the last scrub and the last comparison.
 * @param {Integrity | null} integrity
 */
function checks(integrity) {
  if (!integrity?.is_on) {
    return integrity ? ['off', 'off'] : ['–', '–'];
  }
  const { damage, difference, uncompared, checksummed_percent: percent } = integrity;
  const time = /** @param {number | null} seconds */ (seconds) => known(seconds, (at) => moment(at * 1000));
  return [
    damage
      ? h('span', { class: 'bad', title: damage }, 'damaged')
      : h('div', {}, time(integrity.scrubbed_at), percent < 100 && h('small', {}, `checksums: ${percent} %`)),
    difference
      ? h('span', { class: 'bad', title: difference }, 'difference')
      : h('div', {}, time(integrity.compared_at), uncompared && h('small', { title: uncompared }, 'not possible now')),
  ];
}

/**
 * Nothing if there are no replicas.
 * @param {Replica[]} replicas
 */
export function replicaTable(replicas) {
  const columns = [
    ...['Name', 'Source', 'Version'].map((title) => ({ title })),
    ...['Revision', 'Lag', 'Delay'].map((title) => ({ title, kind: NUMBER })),
  ];
  const rows = replicas.map((replica) => [
    h('div', {}, h('b', {}, visible(replica.name)), h('small', {}, visible(replica.client_urls.join(' · ')))),
    visible(replica.source),
    visible(replica.version),
    replica.revision > 0 ? String(replica.revision) : 'copying',
    count(replica.lag_entries),
    millis(replica.lag_ms),
  ]);
  return rows.length > 0 && table('Read replicas', columns, rows);
}

/** @param {Member[]} members */
export function memberTable(members) {
  const columns = [
    ...['Name', 'State', 'Role', 'Program'].map((title) => ({ title })),
    ...['Lag', 'Size', 'Sync time', 'Requests'].map((title) => ({ title, kind: NUMBER })),
  ];
  const rows = members.map((member) => {
    const { state, role, program, reason } = member;
    return [
      h('div', { class: 'wrap' }, h('b', {}, visible(member.name)), member.isSelf && ' (this member)'),
      h(
        'div',
        { title: program ? null : reason },
        h('span', { class: state === 'Working' ? null : 'bad' }, state),
        program && reason && h('small', { class: 'wrap' }, ...withCode(visible(reason))),
      ),
      role[0].toUpperCase() + role.slice(1),
      program ? visible(`${program} ${member.version ?? ''}`) : '–',
      known(member.lag, count),
      known(member.size, bytes),
      known(member.syncMs, millis),
      known(member.load, rate),
    ];
  });
  return table('Members', columns, rows);
}

/**
 * The columns that are rarely needed.
 * @param {Member[]} members
 */
export function memberDetails(members) {
  const hasCertificates = members.some(({ vitals }) => vitals?.certificate);
  const columns = [
    { title: 'Name' },
    ...['Memory', 'Up for', 'Scrubbed', 'Compared'].map((title) => ({ title, kind: NUMBER })),
    ...(hasCertificates ? [{ title: 'Certificate until', kind: NUMBER }] : []),
  ];
  const rows = members.map(({ name, id, clientUrls, peerUrl, vitals, integrity }) => {
    const address = [id, ...clientUrls, peerUrl].filter(Boolean).join(' · ');
    return [
      h('div', { class: 'wrap' }, h('b', {}, visible(name)), h('small', {}, visible(address))),
      h(
        'div',
        {},
        known(vitals?.memory, bytes),
        vitals?.memoryLimit && h('small', {}, `of ${bytes(vitals.memoryLimit)}`),
      ),
      known(vitals?.uptimeMs, ago),
      ...checks(integrity),
      known(vitals?.certificate?.expires, (time) => new Date(time).toISOString().slice(0, 10)),
    ];
  });
  return table('Addresses and checks', columns, rows);
}

/**
 * Nothing if no member has an archive.
 * @param {Member[]} members
 */
export function archiveFacts(members) {
  const archives = members.flatMap(({ vitals }) => vitals?.archive ?? []);
  const newest = /** @param {keyof Archive} name */ (name) => Math.max(...archives.map((one) => one[name]));
  const [passed, failed] = [newest('lastTrial'), newest('lastFailure')];
  const trial = failed > passed ? `failed, ${moment(failed)}` : passed > 0 ? `passed, ${moment(passed)}` : 'none yet';
  const fact = /** @param {string} name @param {string} value */ (name, value) =>
    h('div', {}, h('dt', {}, name), h('dd', {}, value));
  const lag = Math.min(...archives.map((one) => one.lagMs));
  return (
    archives.length > 0 &&
    h(
      'dl',
      { class: 'line' },
      fact('Reaches back to', newest('oldest') ? moment(newest('oldest')) : 'no base yet'),
      fact('Lag', millis(lag)),
      fact('Last trial restore', trial),
    )
  );
}

/** @param {Cluster['events']} events */
export function eventTable(events) {
  const rows = events.map(({ at, text }) => [visible(text), moment(at)]);
  return table('Events', [{ title: 'Event' }, { title: 'Time', kind: NUMBER }], rows);
}

/** @param {Slow[] | null} requests */
export function slowTable(requests) {
  if (!requests?.length) {
    return h('p', { class: 'sum' }, requests ? 'There were none.' : 'Only administrators see them.');
  }
  const rows = requests.map(({ at, tookMs, method, client, content }) => [
    h('div', {}, `${method} from ${client}`, h('small', { class: 'key' }, content)),
    millis(tookMs),
    moment(at),
  ]);
  const columns = [{ title: 'Request' }, { title: 'Took', kind: NUMBER }, { title: 'Time', kind: NUMBER }];
  return table('Slow requests', columns, rows);
}
