// A node's status page. The node judges its own health; the page only draws that.
"use strict";

const MEMBER_STATES = {
  ok: ["good", "ok"],
  behind: ["warn", "behind, catching up"],
  rebuilding: ["warn", "being rebuilt, does not count yet"],
  blank: ["warn", "blank, does not count yet"],
  unknown: ["idle", "unknown"],
  "no-quorum": ["bad", "reaches no majority"],
  removed: ["bad", "removed"],
  unreachable: ["bad", "does not answer"],
};
const CONTENTS_INTERVAL = 5000;

// The applications, locks and tasks of each pool, which take longer to count than the status.
let contents = {};

function formatBytes(count) {
  if (count === null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length - 1, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const scaled = count / 1024 ** power;
  return `${power && scaled < 100 ? scaled.toFixed(1) : Math.round(scaled)} ${units[power]}`;
}

function fact(title, value) {
  return el("div", {}, el("small", {}, title), el("b", {}, value || UNKNOWN));
}

function diskFact({path, used, total}) {
  const percent = Math.round((100 * used) / total);
  const bar = el("i", {class: percent < 90 ? "idle" : "warn", style: `width: ${percent}%`});
  const text = `${formatBytes(used)} of ${formatBytes(total)} used (${percent} %)`;
  const parts = [el("small", {}, `Disk of ${path}`), el("b", {}, text), el("div", {class: "gauge"}, bar)];
  return el("div", {class: "disk"}, ...parts);
}

function facts(node) {
  const up = node.peers.filter((link) => link.state === "up");
  return [
    fact("Listening", node.listen),
    fact("Advertised as", node.advertise),
    fact("Links up, with clients", `${up.length} of ${node.peers.length}`),
    fact("Running for", formatSpan(node.now - node.started)),
    fact("Version", node.version),
    fact("Id", node.id),
    ...node.disks.map(diskFact),
  ];
}

function memberName(member) {
  const [level] = MEMBER_STATES[member.state];
  const own = member.here ? el("span", {class: "tag"}, "this node") : null;
  return [withDot(level, member.name ?? member.where), " ", own, note(member.name && member.where)];
}

function memberRole(member) {
  if (member.leader) return el("span", {class: "tag"}, "leader");
  return member.voter ? "follower" : "learner";
}

function storeCard(replica) {
  const figures = [];
  if (replica.id) {
    figures.push(plural(replica.rows, "row"), formatBytes(replica.bytes), `term ${replica.term}`, `level ${replica.level}`);
  }
  if (replica.quarantined) figures.push(`${formatCount(replica.quarantined)} in quarantine`);
  if (replica.repairs) figures.push(`${formatCount(replica.repairs)} repaired`);
  const header = el(
    "header",
    {},
    el("b", {title: replica.where}, replica.store),
    withDot(replica.health.level, replica.health.text, "pill"),
    replica.mixed_versions ? withDot("warn", "mixed versions", "pill") : null,
    el("small", {}, figures.join(" · ")),
  );
  const columns = [
    ["Member", memberName],
    ["Role", memberRole, "word"],
    ["Log entries behind", (member) => formatCount(member.lag), "number"],
    ["State", (member) => [MEMBER_STATES[member.state][1], note(member.error)]],
    ["Version", (member) => member.version ?? UNKNOWN, "word"],
  ];
  const members = rows(replica.members, (member) => member.id, columns, replica.error);
  return el("div", {class: "card rows store", "data-key": replica.store}, header, members);
}

function linkRows({peers, now}) {
  const traffic = (requests, bytes) => [plural(requests, "request"), note(formatBytes(bytes))];
  const name = (link) => withDot(link.state === "up" ? "good" : "bad", link.peer_name || link.peer_id.slice(0, 8));
  const columns = [
    ["Peer", (link) => [name(link), note(link.address)]],
    ["Link", (link) => [link.state, note(link.direction)], "word"],
    ["Since", (link) => formatSpan(now - link.since), "number"],
    ["Last contact", (link) => `${formatSpan(now - link.last_contact)} ago`, "number"],
    ["Round trip", (link) => (link.rtt === null ? UNKNOWN : `${(link.rtt * 1000).toFixed(1)} ms`), "number"],
    ["Sent", (link) => traffic(link.requests_out, link.bytes_out), "number"],
    ["Received", (link) => traffic(link.requests_in, link.bytes_in), "number"],
    ["Errors", (link) => formatCount(link.errors), "number"],
  ];
  return rows(peers, (link) => link.peer_id, columns, "No peers yet.");
}

function dialerRows(dialers, peers) {
  const name = (dialer) => peers.find((link) => link.peer_id === dialer.peer_id)?.peer_name || dialer.peer;
  const columns = [
    ["Peer", (dialer) => [withDot("warn", name(dialer)), note(dialer.address)]],
    ["Last error", (dialer) => dialer.last_error ?? "connecting"],
  ];
  return rows(dialers, (dialer) => `${dialer.peer} ${dialer.address}`, columns);
}

function durability(pool) {
  if (pool.durable) return "durable";
  return pool.kind === "memory" ? "until the node stops" : "as durable as its server";
}

function poolRows({pools, replicas}) {
  const level = (pool) => {
    if (pool.error) return "bad";
    return replicas.find((replica) => replica.store === pool.replica)?.health.level ?? "good";
  };
  const counted = (name) => (pool) => formatCount(contents[pool.name]?.[name]);
  const columns = [
    ["Pool", (pool) => [withDot(level(pool), pool.name), note(pool.error)]],
    ["Kind", (pool) => [pool.kind, note(durability(pool))], "word"],
    ["Entries", (pool) => formatCount(pool.count), "number"],
    ["Size", (pool) => formatBytes(pool.bytes), "number"],
    ["Applications", counted("applications"), "number"],
    ["Held locks", counted("locks"), "number"],
    ["Tasks", counted("tasks"), "number"],
  ];
  return rows(pools, (pool) => pool.name, columns, "No pools.");
}

function drawNode(node) {
  if (node === null) {
    patch($("state"), [withDot("bad", "no answer", "pill")]);
    return;
  }
  document.title = `${node.name} · laila`;
  document.body.classList.toggle("failing", node.health.level === "bad");
  patch($("name"), [node.name]);
  patch($("state"), [withDot(node.health.level, node.health.text, "pill")]);
  patch(
    $("why"),
    node.reasons.map((reason) => el("p", {class: "notice bad"}, `Not ready: ${reason}`)),
  );
  $("replicated").hidden = !node.replicas.length;
  patch($("replicas"), node.replicas.map(storeCard));
  patch($("facts"), facts(node));
  patch($("links"), [linkRows(node)]);
  const dialing = node.dialers.filter((dialer) => dialer.state !== "up");
  $("dialing").hidden = !dialing.length;
  patch($("dialers"), [dialerRows(dialing, node.peers)]);
  patch($("pools"), [poolRows(node)]);
}

function keepContents(counts) {
  contents = counts;
}

follow("status.json", drawNode, {
  silent: "This node does not answer. It may be frozen, overloaded or cut off.",
  gone: "This node cannot be reached. It may have been stopped.",
});
poll("contents.json", CONTENTS_INTERVAL, keepContents, () => keepContents({}));
