// Says when a schedule fires.

import { dateTime, duration } from "../shared/dom.js";

export const timeText = (time) => (time ? dateTime(time) : "–");
export const ruleText = (item) => (item.cron ? `${item.cron} (${item.time_zone})` : `every ${duration(item.every_ms)}`);
