// What the user can select in the timeline, and the words for it.
//
// A selection is `{kind, at, nth}`: the nth operation, fault or invalid operation among those at the time `at`. Unlike
// an index, that stays valid while the data grows. Anything else is a "spot", whose `nth` is its height in the picture.
"use strict";

const SELECTION_KINDS = ["operation", "fault", "invalid", "spot"];

function timesOf(model, kind) {
  if (kind === "operation") return model.ops.start;
  if (kind === "fault") return model.faults.map((fault) => fault.from);
  return model.invalidOps.map((invalid) => invalid.at);
}

function selectionOf(model, kind, index) {
  const times = timesOf(model, kind);
  return {kind, at: times[index], nth: index - times.indexOf(times[index])};
}

// The index of what is selected, or -1 if it is of another kind or does not exist.
function selectedIndex(model, selection, kind) {
  if (selection?.kind !== kind) return -1;
  const times = timesOf(model, kind);
  const index = bisect(times.length, (n) => times[n], selection.at) + selection.nth;
  return times[index] === selection.at ? index : -1;
}

// Returns the `lines` that describe a selection, its `nodes`, and its height `y` in the picture; null if it is gone.
function describeSelection(scene, selection) {
  const {model, ops, geometry} = scene;
  if (!selection) return null;
  if (selection.kind === "spot") {
    const found = hitTest(scene, selection.at, selection.nth);
    return found && {lines: found.lines, nodes: [found.node], y: selection.nth};
  }
  const index = selectedIndex(model, selection, selection.kind);
  if (index < 0) return null;
  const placeOf = (node) => geometry.places[model.lanes.findIndex((lane) => lane.name === node)];
  if (selection.kind === "fault") {
    const fault = model.faults[index];
    return {lines: describeFault(fault), nodes: fault.nodes, y: placeOf(fault.nodes[0])?.life ?? 0};
  }
  if (selection.kind === "invalid") {
    const invalid = model.invalidOps[index];
    return {lines: describeInvalid(invalid), nodes: [invalid.node], y: placeOf(invalid.node)?.work ?? 0};
  }
  const node = ops.kinds[ops.kind[index]].node;
  const place = placeOf(node);
  return {
    lines: [...describeOperation(model, index), ...unshortenedTexts(ops, index)],
    nodes: [node],
    y: place.work + (ops.row[index] + 0.5) * place.row,
  };
}

// An operation with its argument: "write 17", or "place(order=17)" in a user's workload.
function formatCall(ops, i) {
  const name = ops.kinds[ops.kind[i]].op;
  const value = ops.texts[ops.value[i]];
  if (name.endsWith("()")) return `${name.slice(0, -2)}(${value})`;
  return value ? `${name} ${value}` : name;
}

function describeOperation(model, i) {
  const ops = model.ops;
  const kind = ops.kinds[ops.kind[i]];
  let what = formatCall(ops, i);
  if (isRule(ops, i)) what = `rule ${kind.op} (${kind.key})`;
  else if (kind.key) what += ` of ${kind.key}`;

  const answer = ops.texts[ops.answer[i]];
  let outcome = [answer || "done", `refused: ${answer}`, `outcome unknown: ${answer || "no response"}`][ops.outcome[i]];
  if (model.affectedAs.has(i)) outcome += ` (${model.affectedAs.get(i)})`;

  let when = `from ${formatExact(ops.start[i])}`;
  if (ops.end[i] < Infinity) {
    const milliseconds = (ops.end[i] - ops.start[i]) * 1000;
    when = `${formatExact(ops.start[i])} to ${formatExact(ops.end[i])}, ${milliseconds.toFixed(2)} ms`;
  }
  if (kind.node !== kind.client.split("/")[0]) when += `, via ${kind.node}`;
  if (kind.workload) when += `, ${kind.workload}`;
  return [`${kind.client}: ${what}`, outcome, when];
}

function unshortenedTexts(ops, i) {
  const texts = {value: ops.value[i], [ops.outcome[i] === OK ? "result" : "error"]: ops.answer[i]};
  return Object.entries(texts)
    .filter(([, text]) => ops.texts[text].includes("…") && ops.originals[text])
    .map(([name, text]) => `${name}: ${ops.originals[text].join(" … ")}`);
}

function describeFault(fault) {
  let when = `${formatSeconds(fault.from)} to ${formatSeconds(fault.to)}, healed at ${formatSeconds(fault.healed)}`;
  if (fault.open) when = `from ${formatSeconds(fault.from)}, not healed`;
  return [
    `${fault.nodes.join(", ")}: ${fault.label}`,
    fault.proof ? `proof: ${fault.proof}` : "no proof was recorded",
    fault.healing ? `healed: ${fault.healing}` : "",
    when,
  ];
}

const describeInvalid = (invalid) => [
  invalid.text,
  invalid.cause?.text,
  `at ${formatExact(invalid.at)}, ${invalid.node}`,
];
