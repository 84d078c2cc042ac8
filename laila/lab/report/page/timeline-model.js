// The timeline's state: operations as typed arrays, their lanes and rows, the visible range and the filters.
"use strict";

const OK = 0;
const REFUSED = 1;
const OPEN = 2;
const MIN_SPAN = 2e-5;

const ops = (function () {
  const raw = data.ops;
  const n = raw.start.length;
  const start = new Float64Array(n);
  const end = new Float64Array(n);
  const outcome = new Uint8Array(n);
  const kind = Uint32Array.from(raw.kind);
  let clock = 0;
  for (let i = 0; i < n; i++) {
    clock += raw.start[i];
    start[i] = clock / 1e6;
    end[i] = raw.length[i] < 0 ? Infinity : (clock + raw.length[i]) / 1e6;
    outcome[i] = raw.outcome.charCodeAt(i) - 48;
  }
  const kinds = raw.kinds.map(([client, node, workload, op, key], i) => ({
    client: raw.tables.client[client],
    node: raw.tables.node[node],
    workload: raw.tables.workload[workload],
    op: raw.tables.op[op],
    key: raw.tables.key[key],
    row: raw.rows[i],
    category: raw.categories[i],
    lane: data.lanes.findIndex((lane) => lane.name === raw.tables.node[node]),
  }));
  const weight = [raw.every.ok, raw.every.others, raw.every.others];
  return {
    n,
    start,
    end,
    outcome,
    kind,
    kinds,
    weight,
    value: raw.value,
    answer: raw.answer,
    texts: raw.texts,
    seen: raw.seen,
    row: new Uint16Array(n),
    until: new Float64Array(n),
  };
})();

const isRequest = (i) => ops.kinds[ops.kind[i]].category === "request";
const isRule = (i) => ops.kinds[ops.kind[i]].category === "rule";

// The operations that checkers list as affected, including those that sampling left out of `ops`.
const affected = data.affected.flatMap((group) => group.ops.map((op) => ({...op, noun: group.noun})));

// By index in `ops`: the noun for an affected operation, such as "lost write".
const affectedAs = (function () {
  const key = (client, start) => `${client} ${Math.round(start * 1e6)}`;
  const nouns = new Map(affected.map((op) => [key(op.client, op.start), op.noun]));
  const found = new Map();
  for (let i = 0; nouns.size && i < ops.n; i++) {
    const noun = nouns.get(key(ops.kinds[ops.kind[i]].client, ops.start[i]));
    if (noun) found.set(i, noun);
  }
  return found;
})();

// The test's own process is not a target of faults, but its links are.
const hits = (fault, name) =>
  fault.nodes.includes(name) || (name === data.test && fault.traffic?.some((one) => one.link.includes(name)));

// Stacks the labels of overlapping faults on one node.
function levels(faults) {
  const ends = [];
  return faults.map((fault) => {
    let level = ends.findIndex((end) => end <= fault.from);
    if (level < 0) level = Math.min(2, ends.length);
    ends[level] = fault.healed;
    return {...fault, level};
  });
}

// Each client has a row in its node's lane, shared with its replacements. Concurrent operations get extra rows.
const lanes = (function () {
  const natural = new Intl.Collator("en", {numeric: true}).compare;
  const found = data.lanes.map((lane) => ({
    ...lane,
    list: [],
    rows: [],
    longest: 0,
    faults: levels(data.faults.filter((fault) => hits(fault, lane.name))),
    affected: affected.filter((op) => op.node === lane.name),
  }));
  for (let i = 0; i < ops.n; i++) found[ops.kinds[ops.kind[i]].lane].list.push(i);
  for (const lane of found) {
    const tracks = new Map();
    for (const i of lane.list) {
      const name = ops.kinds[ops.kind[i]].row;
      const own = tracks.get(name) || tracks.set(name, []).get(name);
      let index = own.findIndex((track) => track.end <= ops.start[i]);
      if (index < 0) index = own.length < 8 ? own.push({name, end: 0, list: []}) - 1 : own.length - 1;
      own[index].end = ops.outcome[i] === OPEN ? ops.start[i] : ops.end[i];
      own[index].list.push(i);
    }
    lane.rows = [...tracks.keys()].sort(natural).flatMap((name) => tracks.get(name));
    lane.rows.forEach((row, number) => {
      row.list.forEach((i, index) => {
        ops.row[i] = number; // an open operation is drawn until the next one in its row
        ops.until[i] =
          ops.end[i] < Infinity ? ops.end[i] : index + 1 < row.list.length ? ops.start[row.list[index + 1]] : data.end;
        lane.longest = Math.max(lane.longest, ops.until[i] - ops.start[i]);
      });
    });
    lane.list = Uint32Array.from(lane.list);
  }
  return found;
})();

// The index of the first operation in the list that starts at or after the given time.
function firstAfter(list, time) {
  let low = 0;
  let height = list.length;
  while (low < height) {
    const middle = (low + height) >> 1;
    if (ops.start[list[middle]] < time) low = middle + 1;
    else height = middle;
  }
  return low;
}

const matches = new Uint8Array(ops.n).fill(1);
const timeline = {
  from: 0,
  to: data.end || 1,
  whole: data.end || 1,
  picked: -1,
  listeners: [],
  drawn: 0,
  // Shows this time range. With `scroll`, also scrolls the timeline into view.
  show(from, to, scroll) {
    const span = Math.min(this.whole, Math.max(MIN_SPAN, to - from));
    this.from = Math.max(0, Math.min((from + to - span) / 2, this.whole - span));
    this.to = this.from + span;
    for (const action of this.listeners) action();
    if (scroll)
      $("timeline").scrollIntoView({
        behavior: matchMedia("(prefers-reduced-motion: reduce)").matches ? "auto" : "smooth",
      });
  },
  zoom(factor, at) {
    const span = Math.min(this.whole, Math.max(MIN_SPAN, (this.to - this.from) * factor));
    const share = (at - this.from) / (this.to - this.from);
    this.show(at - share * span, at - share * span + span);
  },
  pan(seconds) {
    const by = Math.max(-this.from, Math.min(seconds, this.whole - this.to));
    this.show(this.from + by, this.to + by);
  },
  all() {
    this.show(0, this.whole);
  },
};

// An operation with its argument: "write 17", or "place(order=17)" in a user's workload.
function formatCall(i) {
  const name = ops.kinds[ops.kind[i]].op;
  const value = ops.texts[ops.value[i]];
  if (name.endsWith("()")) return `${name.slice(0, -2)}(${value})`;
  return value ? `${name} ${value}` : name;
}

function describeOperation(i) {
  const kind = ops.kinds[ops.kind[i]];
  const answer = ops.texts[ops.answer[i]];
  const open = ops.end[i] === Infinity;
  const what = isRule(i) ? `rule ${kind.op} (${kind.key})` : formatCall(i) + (kind.key ? " of " + kind.key : "");
  const outcomeText = [answer || "done", `refused: ${answer}`, `outcome unknown: ${answer || "no response"}`][
    ops.outcome[i]
  ];
  const when = open
    ? `from ${formatExact(ops.start[i])}`
    : `${formatExact(ops.start[i])} to ${formatExact(ops.end[i])}, ${((ops.end[i] - ops.start[i]) * 1000).toFixed(2)} ms`;
  return [
    `${kind.client}: ${what}`,
    affectedAs.has(i) ? `${outcomeText} (${affectedAs.get(i)})` : outcomeText,
    `${when}${kind.node === kind.client.split("/")[0] ? "" : ", via " + kind.node}${kind.workload ? ", " + kind.workload : ""}`,
  ];
}

(function filters() {
  const place = (kind) => kind.client.replace(/[#:].*$/, "");
  const collator = new Intl.Collator("en", {numeric: true}).compare;
  const by = {workload: (kind) => kind.workload, operation: (kind) => kind.op, key: (kind) => kind.key, client: place};
  const outcomes = [true, true, true];
  for (const [name, of] of Object.entries(by)) {
    const values = [...new Set(ops.kinds.map(of))].filter(Boolean).sort(collator);
    const select = $("by-" + name);
    select.append(el("option", {value: ""}, `all ${name}s`), ...values.map((value) => el("option", {value}, value)));
    select.hidden = values.length < 2;
    select.addEventListener("change", apply);
  }
  [
    ["ok", "--op"],
    ["refused", "--refused"],
    ["unknown", "--open"],
  ].forEach(([text, colour], i) => {
    const button = makeButton(
      text,
      {
        "aria-pressed": "true",
        style: `--colour:var(${colour})`,
        title: ["succeeded", "did not take effect", "may or may not have taken effect"][i],
      },
      () => {
        outcomes[i] = !outcomes[i];
        button.setAttribute("aria-pressed", outcomes[i]);
        apply();
      },
    );
    $("by-outcome").append(button);
  });
  let debounce = 0;
  $("by-text").addEventListener("input", () => {
    clearTimeout(debounce);
    debounce = setTimeout(apply, 120);
  });
  if (!ops.n) $("by-workload").parentNode.remove();
  else apply();

  function apply() {
    const text = $("by-text").value.trim().toLowerCase();
    const has = (word) => word.toLowerCase().includes(text);
    const kinds = ops.kinds.map((kind) =>
      Object.entries(by).every(([name, of]) => !$("by-" + name).value || of(kind) === $("by-" + name).value),
    );
    const named = ops.kinds.map(
      (kind) => !text || has(kind.op) || has(kind.key) || has(kind.client) || has(kind.workload),
    );
    const textMatches = ops.texts.map(has);
    let count = 0;
    for (let i = 0; i < ops.n; i++) {
      const kind = ops.kind[i];
      const isMatch =
        kinds[kind] &&
        outcomes[ops.outcome[i]] &&
        (named[kind] || textMatches[ops.value[i]] || textMatches[ops.answer[i]]);
      matches[i] = isMatch ? 1 : 0;
      if (isMatch) count++;
    }
    const sampled =
      ops.n < ops.seen ? ` (a 1-in-${Math.max(...ops.weight)} sample of ${ops.seen.toLocaleString("en")})` : "";
    $("count").textContent =
      (count === ops.n
        ? plural(ops.n, "operation")
        : `${count.toLocaleString("en")} of ${plural(ops.n, "operation")}`) + sampled;
    timeline.filtersChanged = true;
    timeline.show(timeline.from, timeline.to);
  }
})();
