// Line charts of the last minute, and the arithmetic that turns counters and histograms into their values.

const WINDOW_SECONDS = 60;
/** Samples that are further apart are not connected: the node was unreachable, or the browser suspended the tab. */
const GAP_SECONDS = 5;

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 */
function shape(tag, attributes, text = '') {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.textContent = text;
  return element;
}

/**
 * Values for the y axis: from 0 to at least `max`, in at most four steps of 1, 2 or 5 times a power of ten.
 * @param {number} max
 */
function axisTicks(max) {
  const power = 10 ** Math.floor(Math.log10(max / 4));
  const step = power * ([1, 2, 5].find((factor) => 4 * factor * power >= max) ?? 10);
  return Array.from({ length: Math.ceil(max / step) + 1 }, (_, index) => index * step);
}

class Chart {
  /** @type {{ time: number, values: (number | undefined)[] }[]} */
  #samples = [];

  /**
   * @param {string} id The `figure` to draw in.
   * @param {string} unit Follows each value.
   * @param {string[]} series The label of each line.
   */
  constructor(id, unit, series = ['']) {
    this.svg = /** @type {SVGSVGElement} */ ($(id).querySelector('svg'));
    this.legend = /** @type {HTMLElement} */ ($(id).querySelector('span'));
    this.unit = unit;
    this.series = series;
    new ResizeObserver(() => this.draw()).observe(this.svg);
  }

  /** @param {(number | undefined)[]} values One for each series; `undefined` if there was nothing to measure. */
  add(...values) {
    const time = performance.now() / 1000;
    this.#samples = [...this.#samples.filter((sample) => time - sample.time <= WINDOW_SECONDS), { time, values }];
    fill(this.legend, this.series.map((label, index) => {
      const value = values[index];
      const text = ` ${label} ${value === undefined ? '–' : rounded(value) + this.unit} `;
      return make('span', text, { className: `series-${index}` });
    }));
    this.draw();
  }

  /** Draws in pixels, so that labels keep their size on a narrow screen. */
  draw() {
    const { width, height } = this.svg.getBoundingClientRect();
    const [left, right, top, bottom] = [66, width - 14, 12, height - 22];
    const end = this.#samples.at(-1)?.time ?? 0;
    const ticks = axisTicks(Math.max(1, ...this.#samples.flatMap(({ values }) => values.map((value) => value ?? 0))));
    const x = (/** @type {number} */ age) => right - ((right - left) * age) / WINDOW_SECONDS;
    const y = (/** @type {number} */ value) => bottom - ((bottom - top) * value) / Math.max(...ticks);
    const yAxis = ticks.flatMap((tick) => [
      shape('line', { x1: left, x2: right, y1: y(tick), y2: y(tick) }),
      shape('text', { x: left - 6, y: y(tick) + 4, 'text-anchor': 'end' }, rounded(tick) + this.unit),
    ]);
    const xAxis = [60, 45, 30, 15, 0].flatMap((age) => [
      shape('line', { x1: x(age), x2: x(age), y1: bottom, y2: bottom + 4 }),
      shape('text', { x: x(age), y: height - 5, 'text-anchor': 'middle' }, age ? `−${age} s` : 'now'),
    ]);
    const lines = this.series.map((_, index) => {
      let [path, previous] = ['', -Infinity];
      for (const { time, values } of this.#samples) {
        const value = values[index];
        if (value !== undefined) {
          const point = `${x(end - time).toFixed(1)},${y(value).toFixed(1)}`;
          // A segment of length zero draws an isolated sample as a dot.
          path += time - previous > GAP_SECONDS ? `M${point}L${point}` : `L${point}`;
        }
        previous = value === undefined ? -Infinity : time;
      }
      return shape('path', { d: path, class: `series-${index}` });
    });
    this.svg.replaceChildren(...yAxis, ...xAxis, ...lines);
  }
}

/** Charts how fast a counter grows. */
class RateChart extends Chart {
  /** @type {{ count: number, time: number } | undefined} */
  #previous;

  /** @param {string} id */
  constructor(id) {
    super(id, '/s');
  }

  /** @param {number} count */
  observe(count) {
    const [time, previous] = [performance.now() / 1000, this.#previous];
    if (previous && time - previous.time < 0.8) return;
    this.#previous = { count, time };
    // A counter decreases when the node restarts.
    if (previous) this.add(count >= previous.count ? (count - previous.count) / (time - previous.time) : undefined);
  }
}

/** @typedef {[limit: number, count: number][]} Buckets A cumulative histogram, as in OpenMetrics. */

/**
 * Estimates a quantile by linear interpolation within its bucket, like Prometheus's `histogram_quantile`.
 * @param {Buckets} buckets
 * @param {number} fraction
 */
function quantile(buckets, fraction) {
  const rank = fraction * (buckets.at(-1)?.[1] ?? 0);
  if (rank <= 0) return undefined;
  const index = buckets.findIndex(([, count]) => count >= rank);
  const [[lower, below], [upper, count]] = [buckets[index - 1] ?? [0, 0], buckets[index]];
  return upper === Infinity ? lower : lower + ((upper - lower) * (rank - below)) / (count - below);
}

/** Charts the median and the 99th percentile of what a histogram of seconds recorded since the previous sample. */
class LatencyChart extends Chart {
  /** @type {Buckets | undefined} */
  #previous;

  /** @param {string} id */
  constructor(id) {
    super(id, '\u00a0ms', ['p50', 'p99']);
  }

  /** @param {Buckets} buckets */
  observe(buckets) {
    const previous = this.#previous;
    this.#previous = buckets;
    if (previous?.length !== buckets.length) return;
    /** @type {Buckets} */
    const recent = buckets.map(([seconds, count], index) => [seconds * 1000, count - previous[index][1]]);
    this.add(quantile(recent, 0.5), quantile(recent, 0.99));
  }
}
