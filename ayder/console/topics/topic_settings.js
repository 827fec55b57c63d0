// Settings tab of a topic: retention, partitions, schema and deletion.

import { action, askToConfirm } from "../shared/actions.js";
import { get, listAll, nullIfForbidden, nullIfMissing, write } from "../shared/api.js";
import { bytes, h, plural } from "../shared/dom.js";
import { EditForm } from "../shared/edit_form.js";
import { fieldRow, NumberField } from "../shared/fields.js";
import { notify } from "../shared/notifications.js";
import { retentionForm } from "./retention.js";
import { schemaForm } from "./topic_schema.js";
import { bytesIn, recordsIn } from "./watched_topic.js";

const UNSEEN_QUERIES = "Any continuous query that uses it will fail. This token cannot list them.";

export function settingsView({ page, topic, signal }) {
  page.append(retentionForm(topic), partitionsForm(topic), schemaForm(topic, signal), deleteSection(topic));
}

function partitionsForm(topic) {
  const title = h("h2", {}, "Partitions");
  const { priorities } = topic.info;
  if (priorities) {
    const fixed = `This topic has one partition for each of its ${priorities} priorities. Their number cannot be changed.`;
    return h("section", {}, title, h("p", {}, fixed));
  }
  const partitions = new NumberField("Number of partitions", { min: 1, max: 1024, required: true });
  const moves = h("p", {}, "Partitions can be added but not removed. Adding them can change which partition a key maps to.");
  const valuesOf = (info) => ({ partitions: info.partition_count });
  const editor = new EditForm([title, moves, fieldRow(partitions)], "Set partitions", {
    fields: { partitions },
    read: async () => valuesOf(await topic.read()),
    save: async (changes) => {
      const done = await write("PUT", topic.path, { body: changes });
      return `${topic.name} ${done.changed ? "now" : "already"} has ${plural(done.partitions, "partition")}.`;
    },
  });
  topic.follow((info) => editor.refresh(valuesOf(info)));
  return editor.element;
}

function deleteSection(topic) {
  const { name, id, path, signal } = topic;
  const outcome = h("div.outcome");
  const remove = async () => {
    const lost = "Its records will be deleted, with its queues, committed offsets and idempotency keys.";
    const amount = (info) => h("p", {}, `It now has ${plural(recordsIn(info), "record")} (${bytes(bytesIn(info))}).`);
    const details = Promise.all([topic.read().then(amount), describeDependants(name, signal)]);
    if (!(await askToConfirm(`Delete ${name}?`, lost, "Delete topic", { name, details }))) return;
    await write("DELETE", path, { query: { topic_id: id } }).catch(async (error) => {
      if (error.status === 404) await topic.read(); // its error says if the name now belongs to another topic
      throw error;
    });
    notify(`${name} was deleted.`);
    location.hash = "#/topics";
  };
  const button = action("Delete topic", remove, { kind: "danger", where: outcome });
  return h("section.danger", {}, h("h2", {}, "Delete"), h("p", {}, "Deleting a topic cannot be undone."), button, outcome);
}

/** Return elements that name what depends on a topic, as far as the token can see it. */
async function describeDependants(topic, signal) {
  const [queries, schedules, queues] = await Promise.all([
    describeQueries(signal),
    listAll(["schedules"], signal).catch(nullIfForbidden),
    listAll(["broker", "queues"], signal),
  ]);
  const uses = ({ inputs, definition: { into } }) =>
    [...inputs.map((input) => input.topic), into.topic, into.late].includes(topic);
  const lines = [
    ...(queries?.filter(uses).map(({ stream }) => `The continuous query ${stream} uses it, and will fail.`) ?? [UNSEEN_QUERIES]),
    ...(schedules ?? []).filter((item) => item.topic === topic).map(({ schedule }) => `The schedule ${schedule} produces to it.`),
    ...queues
      .filter((queue) => queue.dead_letter === topic)
      .map((queue) => `The queue ${queue.group} on ${queue.topic} will lose its dead letters.`),
  ];
  return lines.length ? h("ul", {}, lines.map((line) => h("li", {}, line))) : [];
}

/** Return the description of each continuous query, or null if the token may not list them. */
async function describeQueries(signal) {
  const listed = await get(["streams"], { signal }).catch(nullIfForbidden);
  if (!listed) return null;
  const describe = ({ stream }) => get(["streams", stream], { signal }).catch(nullIfMissing);
  return (await Promise.all(listed.streams.map(describe))).filter(Boolean);
}
