// Cluster view: members, roles, replication lag and leadership transfer.

import { action, askToConfirm } from "../shared/actions.js";
import { get, write } from "../shared/api.js";
import { bytes, count, duration, h, show } from "../shared/dom.js";
import { notify } from "../shared/notifications.js";
import { Table } from "../shared/parts.js";
import { poll } from "../shared/polling.js";
import { levelOf } from "./health.js";

export function clusterView({ page, signal, monitor }) {
  const outcome = h("div.outcome");
  const note = h("p.quiet");
  const peer = (name, { node_id: id }) => monitor.reading?.value(`ayder_raft_peer_${name}`, { peer: id }) ?? null;
  const statusOf = ({ node_id: id }) => monitor.nodes.find((member) => member.node_id === id);
  const isLocal = ({ node_id: id }) => id === monitor.reading?.node;
  const syncOf = (member) =>
    (isLocal(member) ? monitor.reading.value("ayder_raft_sync_seconds") : peer("sync_seconds", member));
  const addressOf = (member) => (isLocal(member) ? member.http_addr : h("a", { href: consoleOf(member) }, member.http_addr));
  const table = new Table(
    [
      {
        title: "Node",
        kind: "wide",
        of: (member) => [`${member.node_id} `, isLocal(member) && h("span.badge", {}, "this node")],
      },
      { title: "State", of: (member) => stateOf(statusOf(member)) },
      { title: "Role", of: (member) => (monitor.lost ? null : roleBadge(member, monitor.reading?.ready)) },
      { title: "Lag", kind: "number", of: (member) => (member.is_leader ? "–" : count(statusOf(member)?.lag_entries)) },
      { title: "Round trip", kind: "number", of: (member) => measured(peer("round_trip_seconds", member)) },
      { title: "Sync time", kind: "number", of: (member) => measured(syncOf(member)) },
      {
        title: "Send queue",
        kind: "number",
        of: (member) => (isLocal(member) ? "–" : bytes(peer("queued_bytes", member) ?? NaN)),
      },
      { title: "Address", kind: "long", of: addressOf },
      { title: "", of: (member) => (canLead(member) ? transferButton(member) : "") },
    ],
    { key: (member) => member.node_id },
  );
  const canLead = (member) => member.is_voter && !member.is_leader && statusOf(member)?.state === "ready";
  const transferButton = ({ node_id: id }) =>
    action(
      "Transfer leadership",
      async () => {
        const consequence = "Writes pause briefly and then resume on the new leader.";
        if (!(await askToConfirm(`Transfer leadership to ${id}?`, consequence, "Transfer"))) return;
        const done = await write("POST", ["ha", "transfer"], { body: { node_id: id } });
        notify(`${done.node_id} is now the leader in term ${done.term}.`);
      },
      { where: outcome },
    );
  let nodes = [];
  const load = async () => {
    const { membership } = await get(["ha", "membership"], { signal });
    nodes = membership.nodes;
    table.update(nodes);
    const legend = "Lag is the number of log entries that a node has not yet written to disk. Round trips start at this node.";
    show(note, nodes.length === 1 ? "This is a standalone node." : legend);
  };
  page.classList.add("monitored");
  page.append(h("h1", {}, "Cluster"), outcome, table.element, note);
  monitor.follow(signal, () => table.update(nodes));
  poll(2000, signal, load);
}

/** Create a note that appears on a follower, and links to the same view on the leader, which has the `missing` figures. */
export function followerNote(monitor, signal, missing) {
  const note = h("p.quiet", { hidden: true });
  monitor.follow(signal, () => {
    const { role, leader } = monitor.reading?.ready ?? {};
    const member = monitor.nodes.find(({ node_id: id }) => id === leader);
    const name = member?.http_url ? h("a", { href: consoleOf(member) + location.hash }, leader) : leader;
    note.hidden = role === "leader" || !leader;
    show(note, `This node is a follower. For ${missing}, open the console of the leader, `, name, ".");
  });
  return note;
}

const measured = (seconds) => (seconds ? duration(seconds * 1000) : "–");

/** The membership comes from the leader, so without one it still names the last. */
function roleBadge(member, ready) {
  if (member.is_leader && ready?.leader !== null) return h("span.badge.good", {}, "leader");
  return h("span.badge", {}, member.is_voter ? "voter" : member.is_learner ? "learner" : "not a member");
}

const stateOf = (member) => member && h("span.badge", { class: levelOf(member), title: member.reason ?? null }, member.state);

/** Return the URL of another node's console. The user signs in again there; tokens are never passed between origins. */
const consoleOf = ({ http_url: url }) => `${url}/console/`;
