// The limits and the filter of a queue: how its page shows them, and the forms that change them.

import { call } from "./api.js";
import { count, duration, h } from "./dom.js";
import { field, form, notify } from "./parts.js";

export function limitProperties({ limits, limited }) {
  const badge = (kind) => (limited === kind ? [" ", h("span.badge", {}, "reached")] : []);
  return [
    limits?.concurrency && ["Concurrency limit", count(limits.concurrency), ...badge("concurrency")],
    limits?.rate && ["Rate limit", `${count(limits.rate)} per ${duration(limits.period_ms)}`, ...badge("rate")],
  ];
}

export const filterProperties = ({ filter }) => [
  filter?.key_prefix && ["Key prefix filter", filter.key_prefix],
  filter?.header && ["Header filter", filter.header],
];

const numberInput = (value, placeholder, attributes = { min: 1 }) =>
  h("input", { type: "number", value: value ?? "", placeholder, ...attributes });
const textInput = (value) => h("input", { value: value ?? "", placeholder: "any", autocomplete: "off", spellcheck: "false" });

// An empty input gives undefined, which JSON leaves out.
const numberIn = (input, factor = 1) => (input.value === "" ? undefined : Math.round(Number(input.value) * factor));

const defaultBurst = (limits) => Math.max(1, Math.floor((limits.rate * 100) / limits.period_ms));

export function limitsForm(path, info, reload) {
  const limits = info.limits ?? {};
  const concurrency = numberInput(limits.concurrency, "no limit");
  const rate = numberInput(limits.rate, "no limit");
  const period = numberInput(limits.period_ms && limits.period_ms / 1000, "1", { min: 0.001, step: "any" });
  // A default is left empty, so that it follows a change of the rate.
  const burst = numberInput(limits.burst === defaultBurst(limits) ? null : limits.burst, "0.1 s of the rate");
  const fields = [
    field("Concurrency", concurrency, "Jobs leased at once, to all workers"),
    field("Rate", rate, "Deliveries in each period"),
    field("Period (seconds)", period),
    field("Burst", burst, "Deliveries at once after an idle time"),
  ];
  const body = () => ({
    concurrency: numberIn(concurrency),
    ...(rate.value !== "" && { rate: numberIn(rate), period_ms: numberIn(period, 1000), burst: numberIn(burst) }),
  });
  return sheet("Limits", [...path, "limits"], fields, body, reload);
}

export function filterForm(path, info, reload) {
  const prefix = textInput(info.filter?.key_prefix);
  const header = textInput(info.filter?.header);
  const fields = [
    field("Key prefix", prefix, "Records that do not match are skipped for good"),
    field("Header", header, "Such as type:order.*,refund.made"),
  ];
  const body = () => ({ key_prefix: prefix.value || undefined, header: header.value || undefined });
  return sheet("Filter", [...path, "filter"], fields, body, reload);
}

function sheet(title, path, fields, body, reload) {
  const save = async () => {
    const { warning } = await call("PUT", path, { body: body() });
    notify(warning ? `${title} saved, but ${warning}.` : `${title} saved.`);
    await reload();
  };
  const element = form([h("div.fields", {}, fields)], `Save ${title.toLowerCase()}`, save);
  return h("details.sheet", {}, h("summary.button", {}, title), element);
}
