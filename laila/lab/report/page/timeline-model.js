// The timeline's data in the form that drawing needs: operations as typed arrays, in lanes and rows.
"use strict";

const OK = 0;
const REFUSED = 1;
const OPEN = 2;
const MAX_ROWS_OF_A_CLIENT = 8;
const MAX_MARKERS_OF_A_NODE = 5;
const naturalOrder = new Intl.Collator("en", {numeric: true}).compare;

function buildModel(data) {
  const {nodes, test, faults, roles, steps = [], causes = [], affected: affectedGroups = []} = data;
  const end = data.end || 1;
  const ops = decodeOperations(data.ops);
  // These include the operations that sampling left out of `ops`.
  const affected = affectedGroups.flatMap((group) => group.ops.map((op) => ({...op, noun: group.noun})));
  const byNode = Object.groupBy(ops.start.keys(), (i) => ops.kinds[ops.kind[i]].node);
  const lanes = data.lanes.map((lane) => ({
    ...lane,
    ...arrangeInRows(ops, byNode[lane.name] ?? [], end),
    faults: faults.filter((fault) => hits(fault, lane.name, test)),
    affected: affected.filter((op) => op.node === lane.name),
  }));
  return {
    end,
    nodes,
    test,
    faults,
    roles,
    steps,
    causes,
    lanes,
    ops,
    requests: Uint32Array.from(ops.start.keys()).filter((i) => isRequest(ops, i)),
    affected,
    affectedGroups,
    affectedAs: nounsOfAffected(ops, affected),
    invalidOps: findInvalidOps(lanes, causes),
  };
}

function decodeOperations(raw) {
  const n = raw.start.length;
  const start = new Float64Array(n);
  const end = new Float64Array(n);
  let clock = 0;
  for (let i = 0; i < n; i++) {
    clock += raw.start[i];
    start[i] = clock / 1e6;
    end[i] = raw.length[i] < 0 ? Infinity : (clock + raw.length[i]) / 1e6;
  }
  const kinds = raw.kinds.map(([client, node, workload, op, key], i) => ({
    client: raw.tables.client[client],
    node: raw.tables.node[node],
    workload: raw.tables.workload[workload],
    op: raw.tables.op[op],
    key: raw.tables.key[key],
    row: raw.rows[i],
    category: raw.categories[i],
  }));
  return {
    n,
    start,
    end,
    outcome: Uint8Array.from(raw.outcome, Number),
    kind: Uint32Array.from(raw.kind),
    kinds,
    weight: [raw.every.ok, raw.every.others, raw.every.others],
    value: raw.value,
    answer: raw.answer,
    texts: raw.texts,
    originals: raw.originals,
    seen: raw.seen,
    row: new Uint16Array(n),
    until: new Float64Array(n),
  };
}

const isRequest = (ops, i) => ops.kinds[ops.kind[i]].category === "request";
const isRule = (ops, i) => ops.kinds[ops.kind[i]].category === "rule";

// The test's own process is not a target of faults, but its links are.
const hits = (fault, name, test) =>
  fault.nodes.includes(name) || (name === test && fault.traffic?.some((one) => one.link.includes(name)));

// Gives each client a row, which its replacements share, and concurrent operations extra rows. Sets their `row` and
// `until` in `ops`.
function arrangeInRows(ops, list, end) {
  const byClient = Map.groupBy(list, (i) => ops.kinds[ops.kind[i]].row);
  const rows = [...byClient.keys()].sort(naturalOrder).flatMap((name) => rowsOfClient(ops, name, byClient.get(name)));
  let longest = 0;
  rows.forEach((row, number) => {
    row.list.forEach((i, index) => {
      ops.row[i] = number;
      // An open operation is drawn until the next one in its row.
      ops.until[i] = ops.end[i] < Infinity ? ops.end[i] : (ops.start[row.list[index + 1]] ?? end);
      longest = Math.max(longest, ops.until[i] - ops.start[i]);
    });
  });
  return {list: Uint32Array.from(list), rows, longest};
}

function rowsOfClient(ops, name, list) {
  const rows = [];
  for (const i of list) {
    let row = rows.find((one) => one.end <= ops.start[i]);
    if (!row && rows.length < MAX_ROWS_OF_A_CLIENT) rows.push({name, end: 0, list: []});
    row ??= rows.at(-1);
    row.end = ops.outcome[i] === OPEN ? ops.start[i] : ops.end[i];
    row.list.push(i);
  }
  return rows;
}

// By index in `ops`: the noun for an affected operation, such as "lost write".
function nounsOfAffected(ops, affected) {
  const nouns = new Map(affected.map((op) => [findOperation(ops, op.client, op.start), op.noun]));
  nouns.delete(-1);
  return nouns;
}

// The markers: the end of each cause's offending operation, and the errors that steps recorded.
function findInvalidOps(lanes, causes) {
  const noted = lanes.flatMap((lane) =>
    lane.bad.slice(0, MAX_MARKERS_OF_A_NODE).map(([at, text]) => ({at, node: lane.name, text})),
  );
  const found = causes.map((cause) => ({at: cause.at, node: cause.node, text: `${cause.title}: ${cause.kind}`, cause}));
  const others = noted.filter(
    (one) => !found.some((other) => other.node === one.node && Math.abs(other.at - one.at) < 0.002),
  );
  return [...found, ...others].sort((a, b) => a.at - b.at);
}

// The first index below `count` whose time is not before `time`; `count` if there is none.
function bisect(count, timeOf, time) {
  let low = 0;
  let high = count;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (timeOf(middle) < time) low = middle + 1;
    else high = middle;
  }
  return low;
}

// The position of the first operation in the list that starts at or after the given time.
const firstAfter = (ops, list, time) => bisect(list.length, (index) => ops.start[list[index]], time);
const firstOperationFrom = (ops, time) => bisect(ops.n, (i) => ops.start[i], time);

// The index of a client's operation, or -1 if sampling left it out.
function findOperation(ops, client, start) {
  const rounding = 6e-7;
  for (let i = firstOperationFrom(ops, start - rounding); ops.start[i] <= start + rounding; i++)
    if (ops.kinds[ops.kind[i]].client === client) return i;
  return -1;
}
