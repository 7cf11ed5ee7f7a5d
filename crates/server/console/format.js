// Numbers, sizes and times for people.

const numbers = new Intl.NumberFormat('en');
// Powers of 1000, as etchctl and etcdctl print sizes.
const UNITS = ['B', 'kB', 'MB', 'GB', 'TB'];

/**
 * A number with commas. Not for revisions, which people paste into commands.
 * @param {number | string} value
 */
export const count = (value) => numbers.format(Number(value));

/**
 * A number and its noun: `1 key`, `2 keys`.
 * @param {number} value
 * @param {string} noun
 */
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? '' : 's'}`;

/**
 * Three digits are enough to compare sizes and rates.
 * @param {number} value
 */
function short(value) {
  if (value === 0 || value >= 100) {
    return count(Math.round(value));
  }
  return String(Number(value.toPrecision(value < 1 ? 2 : 3)));
}

/** @param {number} value */
export function bytes(value) {
  const unit = value < 1 ? 0 : Math.min(Math.floor(Math.log10(value) / 3), UNITS.length - 1);
  return `${short(value / 1000 ** unit)} ${UNITS[unit]}`;
}

/** @param {number} value */
export const rate = (value) => `${short(value)}/s`;

/** @param {number} value in milliseconds */
export const millis = (value) => (value >= 1000 ? `${short(value / 1000)} s` : `${short(value)} ms`);

/** @param {number | Date} time */
export const clock = (time) =>
  new Date(time).toLocaleTimeString('en-GB', { hour: '2-digit', minute: '2-digit', second: '2-digit' });

/** @param {number} seconds */
export function duration(seconds) {
  const parts = [
    [Math.floor(seconds / 86400), 'd'],
    [Math.floor(seconds / 3600) % 24, 'h'],
    [Math.floor(seconds / 60) % 60, 'min'],
    [seconds % 60, 's'],
  ].filter(([value]) => value);
  const two = parts.slice(0, 2).map(([value, unit]) => `${value} ${unit}`);
  return two.join(' ') || '0 s';
}

/** @param {number} time in milliseconds */
export const ago = (time) => duration(Math.floor(time / 1000));

/**
 * The time of day, with the date unless that is today.
 * @param {number} time
 */
export function moment(time) {
  const day = /** @param {number} time */ (time) =>
    new Date(time).toLocaleDateString('en-GB', { day: 'numeric', month: 'short', year: 'numeric' });
  return day(time) === day(Date.now()) ? clock(time) : `${day(time)}, ${clock(time)}`;
}

/**
 * The label of something that was read at `time`. It has the date, because a tab can stay open for days.
 * @param {number} time
 */
export const asOf = (time) =>
  `As of ${new Date(time).toLocaleDateString('en-GB', { day: 'numeric', month: 'short' })}, ${clock(time)}`;

/**
 * A lease ID as etchctl prints it.
 * @param {string} id in decimal, as in the API
 */
export const leaseId = (id) => BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, '0');
