// Time-series line chart, drawn as one SVG element, with gaps for missing data and values that follow the pointer.

import { bytes, clock, h, show, svg, zone } from "./dom.js";

const HEIGHT = 132;
const LEFT = 52;
const BOTTOM = 18;
const TOP = 6;
const MIN_SPAN_MS = 60_000;
const MAX_POINTS = 120;
const GAP_MS = 25_000;
const LABEL_WIDTH = 130;

/** A chart whose colours come from the style sheet: the first line is `.line-0`, the second `.line-1`. */
export class Chart {
  /**
   * `lines` is `[{name, of, peaks}]`, where `of` extracts a value from a history point. If there are too many points to draw,
   * they are downsampled to their mean, or to their maximum with `peaks`. `format` converts a value to text.
   */
  constructor(title, lines, format) {
    this.lines = lines;
    this.format = format;
    this.history = [];
    this.span = MIN_SPAN_MS;
    this.hovered = null;
    this.values = lines.map(() => h("b"));
    this.plot = svg("svg", { height: HEIGHT, "aria-hidden": "true" });
    const legend = lines.map((line, at) => h("span", {}, h(`i.key-${at}`), line.name, " ", this.values[at]));
    this.element = h("figure.chart", {}, h("figcaption", {}, h("strong", {}, title), h("span.legend", {}, legend)), this.plot);
    this.plot.addEventListener("pointermove", (event) => this.#point(event.offsetX));
    this.plot.addEventListener("pointerleave", () => this.#point(null));
    new ResizeObserver(() => this.#draw()).observe(this.plot);
  }

  /** Show up to the last `span` milliseconds of the history. */
  update(history, span) {
    this.history = history;
    this.span = span;
    this.#draw();
  }

  #point(x) {
    this.hovered = x;
    this.#draw();
  }

  #draw() {
    const width = this.plot.clientWidth;
    if (!width) return;
    const end = this.history.at(-1)?.time ?? Date.now();
    const span = Math.min(this.span, Math.max(MIN_SPAN_MS, end - (this.history[0]?.time ?? end)));
    const points = this.#downsample(end - span, span / MAX_POINTS);
    const maxGap = GAP_MS + span / MAX_POINTS; // downsampled points are further apart than the readings
    const highest = Math.max(0, ...points.flatMap((point) => point.values.map((value) => value ?? 0)));
    const ticks = scale(highest, this.format === bytes);
    const x = (time) => LEFT + ((time - end + span) / span) * (width - LEFT - 6);
    const y = (value) => TOP + (1 - value / ticks.at(-1)) * (HEIGHT - TOP - BOTTOM);
    const hovered = this.hovered === null ? points.at(-1) : nearest(points, x, this.hovered);
    this.values.forEach((element, at) => show(element, hovered ? this.#formatValue(hovered.values[at]) : "–"));
    this.plot.replaceChildren(
      ...ticks.map((value) => this.#gridLine(value, y(value), width)),
      ...tickTimes(end, span, Math.floor((width - LEFT) / LABEL_WIDTH)).map((time) => timeLabel(time, x)),
      ...this.lines.map((_line, at) => svg(`path.line-${at}`, { d: path(points, at, x, y, maxGap) })),
      ...(hovered && this.hovered !== null ? [pointer(hovered, x(hovered.time))] : []),
    );
  }

  /** Downsample to one point per `step`. Buckets are aligned to absolute time so that the line does not jitter. */
  #downsample(begin, step) {
    const steps = Map.groupBy(
      this.history.filter((point) => point.time >= begin),
      (point) => Math.floor(point.time / step),
    );
    return [...steps.values()].map((points) => ({
      time: points.at(-1).time,
      values: this.lines.map(({ of, peaks }) => {
        const values = points.map(of).filter((value) => value !== null && value !== undefined);
        if (!values.length) return null;
        return peaks ? Math.max(...values) : values.reduce((sum, value) => sum + value, 0) / values.length;
      }),
    }));
  }

  #formatValue = (value) => (value === null || value === undefined ? "–" : this.format(value));

  #gridLine(value, y, width) {
    return svg(
      "g",
      {},
      svg("line.grid", { x1: LEFT, x2: width - 6, y1: y, y2: y }),
      svg("text", { x: LEFT - 6, y: y + 4, "text-anchor": "end" }, this.format(value)),
    );
  }
}

function timeLabel(time, x) {
  return svg("text", { x: x(time), y: HEIGHT - 4, "text-anchor": "end" }, `${clock(time)} ${zone(time)}`);
}

/** Return evenly spaced times for the axis labels, counting back from `end`. */
const tickTimes = (end, span, maxLabels) => {
  const parts = Math.min(5, Math.max(2, maxLabels));
  return Array.from({ length: parts }, (_, at) => end - (at * span) / parts);
};

/**
 * Return round tick values from 0 to at least `highest`. The step is 1, 2 or 5 times a power of ten, or a power of two for bytes.
 */
export function scale(highest, binary) {
  const rough = (highest || 1) / 3;
  const power = 10 ** Math.floor(Math.log10(rough));
  const decimal = [1, 2, 5, 10].find((digit) => digit * power >= rough) * power;
  const step = binary ? 2 ** Math.max(0, Math.ceil(Math.log2(rough))) : decimal;
  return Array.from({ length: Math.max(2, Math.ceil(highest / step) + 1) }, (_, at) => at * step);
}

function nearest(points, x, wanted) {
  return points.reduce(
    (best, point) => (best && Math.abs(x(best.time) - wanted) <= Math.abs(x(point.time) - wanted) ? best : point),
    null,
  );
}

function pointer(point, at) {
  const side = at > 2 * LEFT ? "end" : "start";
  return svg(
    "g",
    {},
    svg("line.pointer", { x1: at, x2: at, y1: TOP, y2: HEIGHT - BOTTOM }),
    svg("text", { x: at + (side === "end" ? -5 : 5), y: TOP + 9, "text-anchor": side }, clock(point.time)),
  );
}

/** Return one line's SVG path. It breaks at missing values and long gaps, and an isolated value becomes a dot. */
function path(points, at, x, y, maxGap) {
  let last = null;
  let drawn = "";
  for (const point of points) {
    const value = point.values[at];
    if (value === null) {
      last = null;
      continue;
    }
    const joined = last !== null && point.time - last < maxGap;
    drawn += `${joined ? "L" : "M"}${x(point.time).toFixed(1)} ${y(value).toFixed(1)}${joined ? "" : "m-1 0h2m-1 0"}`;
    last = point.time;
  }
  return drawn;
}
