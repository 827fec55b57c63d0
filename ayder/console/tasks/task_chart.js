// The chart of an application's day: one stacked bar for each hour, with the attempts that succeeded, were retried and died.

import { scale } from "../shared/chart.js";
import { clock, count, h, short, sum, svg, zone } from "../shared/dom.js";
import { HOUR_MS, HOURS, OUTCOMES } from "./task_statistics.js";

const HOURS_PER_LABEL = 4;
const HEIGHT = 112;
const BOTTOM = 18;
const TOP = 6;
const MIN_BAR_HEIGHT = 2;
const NAMES = { succeeded: "succeeded", retried: "retried", dead: "died" };

// Horizontal positions are percentages, so the chart need not be redrawn when the window is resized.
const percentOf = (hours) => `${((100 * hours) / HOURS).toFixed(2)}%`;
const hourText = (time) => clock(time).slice(0, 5);

/** `hours` is that of `readStatistics`. */
export function dayChart(hours) {
  const now = Date.now();
  const first = (Math.floor(now / HOUR_MS) - HOURS + 1) * HOUR_MS;
  const slotOf = ({ start }) => (start - first) / HOUR_MS;
  const shown = hours.filter((hour) => slotOf(hour) >= 0 && slotOf(hour) < HOURS);
  const totals = shown.map((hour) => sum(OUTCOMES, (outcome) => hour[outcome]));
  const ticks = scale(Math.max(3, ...totals), false); // a lower maximum would give fractional ticks
  const heightOf = (attempts) => (attempts / ticks.at(-1)) * (HEIGHT - TOP - BOTTOM);
  const labelled = Array.from({ length: HOURS }, (_, slot) => slot).filter((slot) => slot % HOURS_PER_LABEL === 0);
  const plot = svg(
    "svg",
    { height: HEIGHT, "aria-hidden": "true" },
    ticks.map((value) => gridLine(value, HEIGHT - BOTTOM - heightOf(value))),
    labelled.map((slot) => hourLabel(slot, first + slot * HOUR_MS)),
    shown.map((hour) => bar(hour, slotOf(hour), heightOf)),
  );
  const total = (outcome) => h("b", {}, count(sum(hours, (hour) => hour[outcome])));
  const legend = OUTCOMES.map((outcome) => h("span", {}, h(`i.${outcome}`), NAMES[outcome], " ", total(outcome)));
  const title = h("span", {}, h("strong", {}, "Attempts per hour"), " ", h("small", {}, `last day, ${zone(now)}`));
  return h("figure.chart.day", {}, h("figcaption", {}, title, h("span.legend", {}, legend)), plot);
}

const hourLabel = (slot, time) =>
  svg("text", { x: percentOf(slot + 0.5), y: HEIGHT - 4, "text-anchor": "middle" }, hourText(time));

const gridLine = (value, y) => [
  svg("line.grid", { x1: 0, x2: "100%", y1: y, y2: y }),
  svg("text", { x: -6, y: y + 4, "text-anchor": "end" }, short(value)),
];

function bar(hour, slot, heightOf) {
  let y = HEIGHT - BOTTOM;
  const parts = OUTCOMES.filter((outcome) => hour[outcome] > 0).map((outcome) => {
    const height = Math.max(MIN_BAR_HEIGHT, heightOf(hour[outcome])); // one failure stays visible among thousands of attempts
    y -= height;
    return svg(`rect.${outcome}`, { x: percentOf(slot + 0.15), width: percentOf(0.7), y, height });
  });
  const counts = OUTCOMES.map((outcome) => `${count(hour[outcome])} ${NAMES[outcome]}`);
  return svg("g", {}, svg("title", {}, `From ${hourText(hour.start)}: ${counts.join(", ")}`), parts);
}
