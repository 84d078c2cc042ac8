// The live page of a persistent lab.
"use strict";

const LOCKS_INTERVAL = 2000;
let timeline = null;

function publishedPorts({ports}) {
  return Object.entries(ports).map(([port, address]) => note(`${port} at ${address}`));
}

function nodeState(node) {
  if (node.state !== "running" || node.ready === null) return node.state;
  return node.ready ? "ready" : "not ready";
}

function nodeRows({nodes, faults}) {
  const name = (node) => (node.page ? el("a", {href: node.page, target: "_blank", rel: "noreferrer"}, node.name) : node.name);
  const startButton = (node) => {
    const isHeldDown = faults.some((fault) => fault.nodes.includes(node.name));
    return node.state === "exited" && !isHeldDown ? actionButton("Start", "start", node.name) : null;
  };
  const columns = [
    ["Node", (node) => withDot(nodeLevel(node), name(node)), "word"],
    ["State", (node) => [nodeState(node), " ", startButton(node), note(node.problem)]],
    ["Role", (node) => node.roles.map((role) => el("span", {class: "tag"}, role))],
    ["Lag", (node) => formatCount(node.lag), "number"],
    ["Sees", (node) => node.peers.join(", ") || UNKNOWN, "word"],
    ["Address", (node) => [node.address || UNKNOWN, ...publishedPorts(node)], "word"],
  ];
  return rows(nodes, (node) => node.name, columns);
}

function serviceRows(services) {
  const level = ({ready}) => ({true: "good", false: "bad", null: "idle"})[ready];
  const startButton = (service) => (service.started ? null : actionButton("Start", "start", service.name));
  const columns = [
    ["Service", (service) => withDot(level(service), service.name)],
    ["State", (service) => [service.state, " ", startButton(service), note(service.problem)]],
    ["Published ports", publishedPorts],
  ];
  return rows(services, (service) => service.name, columns);
}

function faultRows(faults) {
  const doubt = ({restarted, is_proven}) => {
    if (!is_proven) return "It is still being injected.";
    return restarted.length > 0 && `It may no longer apply: ${restarted.join(", ")} restarted.`;
  };
  const columns = [
    ["Active fault", (fault) => [withDot("warn", fault.fault), note(doubt(fault))]],
    ["Nodes", (fault) => fault.nodes.join(", ")],
    ["Ends in", (fault) => (fault.seconds_left === null ? UNKNOWN : formatSpan(fault.seconds_left)), "number"],
    ["", (fault) => (fault.is_proven ? actionButton("Heal", "heal", fault.id) : null), "number"],
  ];
  return rows(faults, (fault) => fault.id, columns, "No active faults.");
}

function eventRows(events) {
  const columns = [
    ["Time", (event) => formatSeconds(event.t), "number"],
    ["Event", (event) => (event.what === "fault" ? `${event.text} was injected` : event.text)],
  ];
  return rows(events.toReversed(), (event) => `${event.t} ${event.text}`, columns, "Nothing yet.");
}

function drawLocks({locks}) {
  const columns = [
    ["Lock", (lock) => lock.name],
    ["Application", (lock) => lock.application || UNKNOWN],
    ["Holder", (lock) => lock.holder],
    ["Held for", (lock) => formatSpan(lock.seconds), "number"],
    ["Waiters", (lock) => formatCount(lock.waiters), "number"],
  ];
  const key = (lock) => `${lock.application}/${lock.name} ${lock.holder}`;
  patch($("locks"), [rows(locks, key, columns, "No locks are held in the nodes' pool.")]);
}

function drawUnknownLocks(error) {
  const reason = error instanceof Refusal ? error.message : "the nodes do not answer";
  patch($("locks"), [el("p", {class: "none"}, `Unknown: ${reason}`)]);
}

function drawLab(lab) {
  if (lab === null) {
    patch($("state"), [withDot("bad", "no answer", "pill")]);
    return;
  }
  document.title = `${lab.topology} · laila lab`;
  const isFailing = lab.verdicts.some((verdict) => verdict.level === "bad");
  document.body.classList.toggle("failing", isFailing);
  patch($("name"), [lab.topology]);
  patch($("about"), [`laila lab ${lab.run_id}  ·  ${lab.driver} driver  ·  up ${formatSpan(lab.seconds)}`]);
  const pills = lab.verdicts.map((verdict) => withDot(verdict.level, verdict.text, "pill"));
  if (lab.faults.length) pills.push(withDot("warn", plural(lab.faults.length, "active fault"), "pill"));
  patch($("state"), pills);
  patch($("nodes"), [nodeRows(lab)]);
  patch($("map"), linkMap(lab.nodes));
  patch($("faults"), [faultRows(lab.faults)]);
  $("beside").hidden = !lab.services.length;
  patch($("services"), [serviceRows(lab.services)]);
  patch($("events"), [eventRows(lab.events)]);
  if (timeline === null) timeline = createTimeline($("timeline"), lab.timeline);
  else timeline.update(lab.timeline);
}

follow(withToken("state.json"), drawLab, {
  silent: "The lab is slow to answer.",
  gone: "The page's server has ended, or the lab was removed.",
});
poll(withToken("locks.json"), LOCKS_INTERVAL, drawLocks, drawUnknownLocks);
