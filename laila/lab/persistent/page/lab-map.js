// The nodes on a circle. A link has one half for each end, because the two may disagree.
"use strict";

const MAP = {width: 300, height: 210, across: 105, down: 68};

function svg(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

function nodeLevel(node) {
  if (node.state !== "running" || node.ready === false) return "bad";
  return node.ready ? "good" : "idle";
}

function halfLink(node, peer) {
  let level = "idle";
  let text = `${node.name} does not say whether it sees ${peer.name}`;
  if (node.peers.includes(peer.name)) {
    level = "good";
    text = `${node.name} sees ${peer.name}`;
  } else if (node.lists_peers) {
    level = "bad";
    text = `${node.name} does not see ${peer.name}`;
  }
  const ends = {x1: node.x, y1: node.y, x2: (node.x + peer.x) / 2, y2: (node.y + peer.y) / 2};
  return svg("line", {class: level, ...ends}, svg("title", {}, text));
}

function mapNode(node) {
  const isAbove = node.y < MAP.height / 2;
  const nameAt = isAbove ? node.y - 15 : node.y + 24;
  const roleAt = isAbove ? nameAt - 13 : nameAt + 13;
  return svg(
    "g",
    {},
    svg("circle", {class: nodeLevel(node), cx: node.x, cy: node.y, r: node.roles.length ? 12 : 9}),
    svg("text", {x: node.x, y: nameAt}, node.name),
    svg("text", {class: "role", x: node.x, y: roleAt}, node.roles.join(", ")),
  );
}

function linkMap(nodes) {
  const placed = nodes.map((node, index) => {
    const angle = (2 * Math.PI * index) / nodes.length;
    return {...node, x: MAP.width / 2 + MAP.across * Math.sin(angle), y: MAP.height / 2 + 4 - MAP.down * Math.cos(angle)};
  });
  const linked = placed.filter((node) => node.is_peer);
  const links = linked.flatMap((node) => linked.filter((peer) => peer !== node).map((peer) => halfLink(node, peer)));
  const picture = svg("svg", {viewBox: `0 0 ${MAP.width} ${MAP.height}`, role: "img"}, ...links, ...placed.map(mapNode));
  const legend = links.length ? "Each half of a link is what its own node sees." : "These nodes do not list their links.";
  return [picture, el("p", {}, legend)];
}
