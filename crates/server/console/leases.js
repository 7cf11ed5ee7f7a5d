// Leases: how long they live, and the keys that go with them.

import { call, Refused } from './api.js';
import { fromBase64, show } from './bytes.js';
import { confirm, h, replace, table } from './dom.js';
import { counted, duration } from './format.js';
import { keyLink, leaseLink } from './links.js';

/** @typedef {{ ID: string, TTL?: string, grantedTTL?: string, keys?: string[] }} Lease */

const PAGE = 50;
/** Keys that are shown of one of many leases. */
const KEYS = 3;
/** Keys that the page of one lease shows at first, and adds with each click. */
const KEYS_PAGE = 200;

/** @param {string} id as the API writes it, in decimal */
const hex = (id) => BigInt.asUintN(64, BigInt(id)).toString(16);

/**
 * @param {HTMLElement} view
 * @param {AbortSignal} signal
 * @param {{ text: string, session: import('./main.js').Session }} context
 */
export async function leases(view, signal, { text: wanted, session }) {
  const sum = h('p', { class: 'sum', role: 'status' });
  const rows = h('div', { class: 'rows' });
  const isOne = /^[0-9a-f]+$/.test(wanted);
  replace(
    view,
    h('h1', {}, isOne ? `Lease ${wanted}` : 'Leases'),
    isOne && h('nav', { class: 'path' }, h('a', { href: '#/leases' }, 'All leases')),
    h('section', { class: 'card' }, sum, rows),
  );
  let most = PAGE;
  const load = async () => {
    const ids = isOne ? [String(BigInt.asIntN(64, BigInt(`0x${wanted}`)))] : await all(signal);
    const look = /** @param {string} ID */ (ID) => call('lease/timetolive', { ID, keys: true }, signal);
    /** @type {Lease[]} */
    const found = await Promise.all(ids.slice(0, most).map(look));
    const alive = found.filter((lease) => lease.TTL !== '-1');
    const more = () => {
      most += PAGE;
      load();
    };
    const revoke = /** @param {Lease} lease */ async (lease) => {
      const keys = lease.keys?.length ?? 0;
      const lost = keys ? `${counted(keys, 'key')} will be deleted with it.` : 'It has no keys.';
      if (await confirm(`Revoke lease ${hex(lease.ID)}?`, lost, 'Revoke')) {
        await call('lease/revoke', { ID: lease.ID });
        await load();
      }
    };
    replace(sum, isOne ? (alive.length ? '' : 'This lease has ended.') : counted(ids.length, 'lease'));
    replace(
      rows,
      alive.length > 0 && leaseTable(alive, isOne, session.user ? revoke : null),
      ids.length > most && h('button', { type: 'button', onclick: more, 'data-focus': 'more' }, 'Show more'),
    );
  };
  await load().catch((error) => {
    if (!(error instanceof Refused && error.isDenied)) {
      throw error;
    }
    const why = isOne
      ? 'This lease has keys that you may not read.'
      : 'Some leases have keys that you may not read, so there is no list. The page of a key leads to its lease.';
    replace(sum, why, ' ', h('a', { href: '#/keys' }, 'Go to your keys'));
  });
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<string[]>}
 */
async function all(signal) {
  const { leases } = await call('lease/leases', {}, signal);
  return (leases ?? []).map((/** @type {{ ID: string }} */ lease) => lease.ID);
}

/**
 * @param {Lease[]} leases
 * @param {boolean} isOne whether this is the page of one lease
 * @param {((lease: Lease) => void) | null} revoke
 */
function leaseTable(leases, isOne, revoke) {
  const columns = [{ title: 'ID' }, { title: 'Time left' }, { title: 'Granted' }, { title: 'Keys' }];
  const rows = leases.map((lease) => [
    h('a', { class: 'key', href: leaseLink(hex(lease.ID)) }, hex(lease.ID)),
    duration(Number(lease.TTL ?? 0)),
    duration(Number(lease.grantedTTL ?? 0)),
    lease.keys?.length ? keyList(lease, isOne) : 'none',
    revoke && h('button', { type: 'button', onclick: () => revoke(lease) }, 'Revoke'),
  ]);
  const action = /** @type {const} */ ({ title: '', kind: 'action' });
  return table('Leases', revoke ? [...columns, action] : columns, rows);
}

/**
 * The first keys of a lease, and a way to the others. A lease can have more than a page can hold.
 * @param {Lease} lease
 * @param {boolean} isOne
 */
function keyList({ ID, keys = [] }, isOne) {
  const names = keys.map(fromBase64).map((key) => ({ key, text: show(key) }));
  names.sort((a, b) => (a.text < b.text ? -1 : 1));
  const list = h('span', { class: 'key list' });
  const more = isOne
    ? h('button', { type: 'button', onclick: () => add(KEYS_PAGE) })
    : h('a', { href: leaseLink(hex(ID)) });
  const add = /** @param {number} count */ (count) => {
    more.before(...names.splice(0, count).map(({ key, text }) => h('a', { href: keyLink(key) }, text)));
    names.length ? replace(more, `and ${names.length} more`) : more.remove();
  };
  list.append(more);
  add(isOne ? KEYS_PAGE : KEYS);
  return list;
}
