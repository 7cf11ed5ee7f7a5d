// Plots of values over time. The legend shows the newest values, or those at the pointer; left and right move it, too.

import { h, replace, svg } from './dom.js';
import { clock } from './format.js';

/** @typedef {{ name: string, values: (number | null)[] }} Line */

const HEIGHT = 150;
const LEFT = 56;
const RIGHT = 8;
const TOP = 8;
const BOTTOM = 20;
/** A plot shows this much time at the least, in milliseconds. */
const SHORTEST = 10 * 60 * 1000;

/**
 * The ends of the value axis and where it has lines: few, at round numbers, from zero.
 * @param {number} highest
 */
function ticks(highest) {
  const steps = [1, 2, 5, 10, 20, 50, 100, 200, 500];
  const least = (highest || 1) / 3;
  const unit = 1000 ** Math.floor(Math.log10(least) / 3);
  const step = unit * (steps.find((step) => step * unit >= least) ?? 1000);
  const lines = [0, step, 2 * step, 3 * step];
  const end = lines.findIndex((line) => line > 0 && line >= highest);
  return lines.slice(0, end < 0 ? lines.length : end + 1);
}

/** A plot with up to two lines. */
export class Chart {
  /** @type {number[]} */
  #times = [];
  /** @type {Line[]} */
  #lines = [];
  /** @type {number | null} where the pointer is, as a sample's place */
  #at = null;
  #plot = svg('svg', { class: 'plot', 'aria-hidden': 'true' });
  #legend = h('p', { class: 'legend' });
  #time = h('time');

  /**
   * @param {string} title
   * @param {(value: number) => string} format
   */
  constructor(title, format) {
    this.format = format;
    const frame = h(
      'div',
      {
        class: 'frame',
        tabindex: 0,
        role: 'group',
        'aria-label': `${title}: left and right show earlier values`,
        onpointermove: /** @param {PointerEvent} event */ (event) => this.#point(event),
        onpointerleave: () => this.#move(null),
        onblur: () => this.#move(null),
        onkeydown: /** @param {KeyboardEvent} event */ (event) => this.#key(event),
      },
      this.#plot,
    );
    this.element = h('section', { class: 'card chart' }, this.#time, h('h2', {}, title), this.#legend, frame);
    new ResizeObserver(() => this.#draw()).observe(frame);
  }

  /**
   * @param {number[]} times
   * @param {Line[]} lines
   */
  show(times, lines) {
    this.#times = times;
    this.#lines = lines;
    this.#draw();
  }

  #width() {
    return Math.max(this.#plot.clientWidth, 120);
  }

  /** @returns {(time: number) => number} */
  #scale() {
    const last = this.#times.at(-1) ?? Date.now();
    const first = Math.min(this.#times[0] ?? last, last - SHORTEST);
    return (time) => LEFT + ((time - first) / (last - first)) * (this.#width() - LEFT - RIGHT);
  }

  /** @param {PointerEvent} event */
  #point(event) {
    const x = event.clientX - this.#plot.getBoundingClientRect().left;
    const places = this.#times.map((time) => Math.abs(this.#scale()(time) - x));
    this.#move(places.length ? places.indexOf(Math.min(...places)) : null);
  }

  /** @param {KeyboardEvent} event */
  #key(event) {
    const last = this.#times.length - 1;
    const at = this.#at ?? last;
    const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: last }[event.key];
    if (next !== undefined && last >= 0) {
      event.preventDefault();
      this.#move(Math.min(Math.max(next, 0), last));
    }
  }

  /** @param {number | null} at */
  #move(at) {
    this.#at = at;
    this.#draw();
  }

  #draw() {
    const width = this.#width();
    const x = this.#scale();
    const highest = Math.max(0, ...this.#lines.flatMap(({ values }) => values.map((value) => value ?? 0)));
    const marks = ticks(highest);
    const top = marks.at(-1) ?? 1;
    const y = /** @param {number} value */ (value) => HEIGHT - BOTTOM - (value / top) * (HEIGHT - BOTTOM - TOP);
    const grid = marks.flatMap((mark) => [
      svg('line', { class: 'grid', x1: LEFT, x2: width - RIGHT, y1: y(mark), y2: y(mark) }),
      svg(
        'text',
        { class: 'tick', x: LEFT - 6, y: y(mark) + 4, 'text-anchor': 'end' },
        this.format(mark).replace('/s', ''),
      ),
    ]);
    // The first line lies on top: where both are the same, it is the one that is seen.
    const drawn = this.#lines.map(({ values }, number) => this.#drawn(values, number, x, y)).reverse();
    const pointer = this.#at === null ? [] : [x(this.#times[this.#at])];
    const cursor = pointer.map((at) => svg('line', { class: 'cursor', x1: at, x2: at, y1: TOP, y2: HEIGHT - BOTTOM }));
    this.#plot.setAttribute('height', String(HEIGHT));
    this.#plot.replaceChildren(...grid, ...this.#timeLabels(x), ...cursor, ...drawn.flat());
    this.#tell();
  }

  /**
   * A line is broken where there is no value; one without neighbours is a dot.
   * @param {(number | null)[]} values
   * @param {number} number
   * @param {(time: number) => number} x
   * @param {(value: number) => number} y
   */
  #drawn(values, number, x, y) {
    let path = '';
    const dots = [];
    for (const [at, value] of values.entries()) {
      if (value === null) {
        continue;
      }
      const starts = (values[at - 1] ?? null) === null;
      const [left, high] = [x(this.#times[at]).toFixed(1), y(value).toFixed(1)];
      path += `${starts ? 'M' : 'L'}${left} ${high}`;
      if (at === this.#at || (starts && (values[at + 1] ?? null) === null)) {
        dots.push(svg('circle', { class: `dot line${number}`, cx: left, cy: high, r: at === this.#at ? 4 : 2 }));
      }
    }
    return [svg('path', { class: `line line${number}`, d: path }), ...dots];
  }

  /** @param {(time: number) => number} x */
  #timeLabels(x) {
    const last = this.#times.at(-1);
    if (last === undefined) {
      return [];
    }
    const first = Math.min(this.#times[0], last - SHORTEST);
    /** @type {[number, string][]} */
    const labels = [
      [first, 'start'],
      [(first + last) / 2, 'middle'],
      [last, 'end'],
    ];
    return labels.map(([time, anchor]) =>
      svg('text', { class: 'tick', x: x(time), y: HEIGHT - 4, 'text-anchor': anchor }, clock(time).slice(0, 5)),
    );
  }

  #tell() {
    const at = this.#at ?? this.#times.length - 1;
    const entries = this.#lines.map(({ name, values }, number) => {
      const value = values[at] ?? null;
      const text = value === null ? 'none' : this.format(value);
      return h('span', {}, h('i', { class: `mark line${number}` }), `${name} `, h('b', {}, text));
    });
    replace(this.#legend, ...(this.#times.length ? entries : ['The first values come within ten seconds.']));
    replace(this.#time, this.#at !== null && clock(this.#times[at]));
  }
}
