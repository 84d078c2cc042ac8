// Draws the timeline: a histogram while there are too many operations to tell apart, otherwise a row per client.
"use strict";

const canvas = $("plot");
const AXIS = 22;
const STEPS = 20;
const LINE = 15;
const BAR = 9;
const PEER_ROW = 12;
const PAD = 12;
const MAX_FAULT_LABELS = 12;
const colours = {};
let hatch = null;
let geometry = null;
let ratio = 1;

function readTheme() {
  const style = getComputedStyle(document.documentElement);
  for (const name of [
    "card",
    "ink",
    "soft",
    "line",
    "faint",
    "op",
    "refused",
    "open",
    "fault",
    "fault-ink",
    "alive",
    "link",
    "gap",
    "extra",
    "failed",
    "ok",
    "unknown",
    "pick",
    "lost",
    "role",
  ])
    colours[name] = style.getPropertyValue("--" + name).trim();
  const tile = document.createElement("canvas");
  const ctx = tile.getContext("2d");
  tile.width = tile.height = 8;
  ctx.strokeStyle = colours.fault;
  ctx.lineWidth = 1.4;
  ctx.globalAlpha = 0.55;
  ctx.beginPath();
  ctx.moveTo(-2, 6);
  ctx.lineTo(6, -2);
  ctx.moveTo(2, 10);
  ctx.lineTo(10, 2);
  ctx.stroke();
  hatch = tile;
}

// Computes the geometry in CSS pixels. It changes only with the width of the page.
function layout() {
  const width = canvas.parentNode.clientWidth;
  const gutter = width < 640 ? 0 : 132;
  const steps = result.steps.some((step) => step.seconds > 0) ? STEPS : 0;
  const roles = layoutRoles(AXIS + steps + 10);
  let y = roles.bottom;
  const places = lanes.map((lane) => {
    const seen = peerRows(lane);
    const height = lane.rows.length ? Math.max(46, Math.min(156, lane.rows.length * 13)) : 0;
    const refused = lane.refused.length ? PEER_ROW : 0;
    const life = y + 4 + LINE * Math.max(1, ...lane.faults.map((fault) => fault.level + 1));
    const marks = life + BAR + 6;
    const work = marks + (lane.affected.length ? MARK_ROW : 0);
    const place = {
      top: y,
      life,
      marks,
      work,
      height,
      row: lane.rows.length ? height / lane.rows.length : 0,
      seen,
      peersTop: work + (height ? height + 8 : 2),
      bottom: 0,
    };
    place.bottom = place.peersTop + seen.length * PEER_ROW + refused + 2;
    y = place.bottom + PAD;
    return place;
  });
  const overview = $("overview");
  const charts = layoutCharts(y);
  ratio = Math.min(2, window.devicePixelRatio || 1);
  geometry = {
    width,
    left: gutter,
    right: 10,
    height: charts.bottom + 4,
    places,
    roles,
    charts,
    steps,
    head: AXIS + steps,
  };
  for (const [one, height] of [
    [canvas, geometry.height],
    [overview, 44],
  ]) {
    one.width = Math.round(width * ratio);
    one.height = Math.round(height * ratio);
    one.style.height = height + "px";
  }
}

// The peers that a node lists. Those it never lost share one row.
function peerRows(lane) {
  const linked = data.lanes.some((one) => Object.values(one.sees).some((all) => all.length));
  const all = Object.entries(lane.sees).filter(
    ([peer, spans]) => spans.length || (linked && result.nodes.includes(peer)),
  );
  const steady = all.filter(
    ([peer, spans]) =>
      result.nodes.includes(peer) &&
      spans.length &&
      !spans.some((span) => span.ended === "lost" || span.ended === "died"),
  );
  if (steady.length < 2) return all;
  const row = [
    `${steady.length} others`,
    [
      {
        from: Math.max(...steady.map(([, spans]) => spans[0].from)),
        to: data.end,
        ended: "",
        peers: steady.map(([peer]) => peer),
      },
    ],
  ];
  return [row, ...all.filter((one) => !steady.includes(one))];
}

const plotWidth = () => geometry.width - geometry.left - geometry.right;
const xOf = (t) => geometry.left + (plotWidth() * (t - timeline.from)) / (timeline.to - timeline.from);
const timeAt = (x) => timeline.from + ((x - geometry.left) / plotWidth()) * (timeline.to - timeline.from);
function tickStep(span) {
  const min = span / Math.max(3, plotWidth() / 105);
  const power = 10 ** Math.floor(Math.log10(min));
  return (
    (min > 20
      ? [30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 43200, 86400]
      : [1, 2, 5, 10].map((n) => n * power)
    ).find((step) => step >= min) || 10 * power
  );
}

function formatTick(t, step) {
  if (timeline.whole >= 600 && step >= 1) return `${Math.floor(t / 60)}:${String(Math.round(t % 60)).padStart(2, "0")}`;
  return t.toFixed(Math.max(0, -Math.floor(Math.log10(step) + 1e-9))) + " s";
}

function draw() {
  const began = performance.now();
  const ctx = canvas.getContext("2d");
  const g = geometry;
  ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
  ctx.fillStyle = colours.card;
  ctx.fillRect(0, 0, g.width, g.height);
  ctx.font = FONT(11);
  ctx.textBaseline = "alphabetic";
  drawAxis(ctx);
  clipToPlot(ctx);
  drawSteps(ctx);
  lanes.forEach((lane, i) => drawFaults(ctx, lane, g.places[i]));
  const bins = fewEnoughForBars() ? null : histogram();
  timeline.mode = bins ? "columns" : "bars";
  timeline.bins = bins;
  lanes.forEach((lane, i) => {
    drawUptime(ctx, lane, g.places[i]);
    if (bins) drawColumns(ctx, bins, i);
    else drawBars(ctx, lane, g.places[i]);
    if (bins) drawRuleTicks(ctx, lane, g.places[i]);
    drawAffected(ctx, lane, g.places[i]);
    drawPeers(ctx, lane, g.places[i]);
  });
  lanes.forEach((lane, i) => drawLabels(ctx, lane, g.places[i]));
  outlineCauses(ctx);
  ctx.restore();
  drawRoles(ctx);
  drawCharts(ctx);
  drawGutter(ctx, bins);
  drawInvalidOps(ctx);
  timeline.drawn = performance.now() - began;
}

// Sets a clipping region, which lasts until `ctx.restore()`.
function clipToPlot(ctx) {
  ctx.save();
  ctx.beginPath();
  ctx.rect(geometry.left, 0, plotWidth(), geometry.height);
  ctx.clip();
}

const FONT = (size, weight) =>
  `${weight || 400} ${size}px system-ui, -apple-system, "Segoe UI", Roboto, "DejaVu Sans", sans-serif`;

function drawAxis(ctx) {
  const g = geometry;
  const step = tickStep(timeline.to - timeline.from);
  ctx.textAlign = "center";
  ctx.fillStyle = colours.soft;
  ctx.strokeStyle = colours.line;
  ctx.lineWidth = 1;
  ctx.beginPath();
  for (let n = Math.ceil(timeline.from / step - 1e-9); n * step <= timeline.to + 1e-12; n++) {
    const x = Math.round(xOf(n * step)) + 0.5;
    ctx.moveTo(x, AXIS - 4);
    ctx.lineTo(x, g.height);
    const text = formatTick(n * step, step);
    const half = ctx.measureText(text).width / 2;
    ctx.fillText(text, Math.min(g.width - half - 1, Math.max(half + 1, x)), 13);
  }
  ctx.stroke();
}

function drawSteps(ctx) {
  if (!geometry.steps) return;
  const fill = {ok: colours.ok, failed: colours.failed, error: colours.unknown, skipped: colours.line};
  ctx.textAlign = "center";
  for (const step of result.steps) {
    const from = Math.max(geometry.left, xOf(step.began));
    const to = Math.min(geometry.width, xOf(step.began + step.seconds));
    const width = Math.max(1, to - from - 1);
    if (to < geometry.left || from > geometry.width) continue;
    ctx.globalAlpha = step.state === "ok" ? 0.15 : 0.4;
    ctx.fillStyle = fill[step.state];
    ctx.fillRect(from, AXIS, width, 15);
    ctx.globalAlpha = 1;
    ctx.fillStyle = colours.soft;
    if (ctx.measureText(step.key).width + 8 < width) ctx.fillText(step.key, from + width / 2, AXIS + 11);
  }
}

function drawFaults(ctx, lane, place) {
  for (const fault of lane.faults) {
    const from = xOf(fault.from);
    const to = xOf(fault.to);
    const healed = xOf(fault.healed);
    const height = place.bottom - place.top + 4;
    if (healed < geometry.left || from > geometry.width) continue;
    ctx.fillStyle = colours.fault;
    ctx.globalAlpha = 0.1;
    ctx.fillRect(from, place.top - 2, Math.max(2, healed - from), height);
    ctx.globalAlpha = 0.12;
    ctx.fillRect(from, place.top - 2, Math.max(2, to - from), height);
    ctx.globalAlpha = 1;
    const pattern = ctx.createPattern(hatch, "repeat");
    pattern.setTransform(new DOMMatrix().translate(from % 8, 0));
    ctx.fillStyle = pattern;
    ctx.fillRect(from, place.top - 2, Math.max(2, to - from), height);
    ctx.fillStyle = colours.fault;
    ctx.fillRect(from, place.top - 2, Math.max(2, to - from), 2);
  }
}

function drawLabels(ctx, lane, place) {
  ctx.font = FONT(11, 600);
  ctx.textAlign = "left";
  const free = [];
  const one = (text, t, to, colour, level) => {
    const width = ctx.measureText(text).width;
    const x = Math.max(xOf(t), geometry.left) + 3;
    const y = place.top + level * LINE;
    if (xOf(to) < geometry.left || x > geometry.width - 4 || x < (free[level] || 0)) return;
    ctx.fillStyle = colours.card;
    ctx.globalAlpha = 0.85;
    ctx.fillRect(x - 2, y + 1, width + 4, 14);
    ctx.globalAlpha = 1;
    ctx.fillStyle = colour;
    ctx.fillText(text, x, y + 12);
    free[level] = x + width + 6;
  };
  if (!geometry.left) {
    ctx.font = FONT(13, 650);
    one(lane.name, timeline.from, timeline.to, colours.ink, 0);
    ctx.font = FONT(11, 600);
  }
  // Among many faults, a label that is wider than its own would seem to name the next ones too.
  const shown = lane.faults.filter((fault) => fault.healed >= timeline.from && fault.from <= timeline.to);
  const fits = (fault) => ctx.measureText(fault.label).width < xOf(fault.healed) - xOf(fault.from);
  const captions = (shown.length > MAX_FAULT_LABELS ? shown.filter(fits) : shown).map((fault) => [
    fault.label.replace("-9", "−9"),
    fault.from,
    fault.healed,
    colours["fault-ink"],
    fault.level,
  ]);
  lane.life.forEach((span, index) => {
    const named = lane.faults.some((fault) => fault.from - 0.5 <= span.to && span.to <= fault.healed + 0.5);
    const exited = span.ended === "exited by itself";
    if (exited || (span.ended === "killed" && !named))
      captions.push([
        exited ? "exit" : "kill −9",
        span.to,
        lane.life[index + 1] ? lane.life[index + 1].from : data.end,
        colours.failed,
        0,
      ]);
  });
  for (const withLabels of captions.sort((a, b) => a[1] - b[1])) one(...withLabels);
}

function drawUptime(ctx, lane, place) {
  if (lane.name === data.test) {
    ctx.fillStyle = colours.soft;
    ctx.font = FONT(10.5);
    ctx.textAlign = "left";
    ctx.fillText("the test's own process", geometry.left + 4, place.life + BAR);
  }
  lane.life.forEach((span, index) => {
    const from = xOf(span.from);
    const to = xOf(span.to);
    const next = lane.life[index + 1];
    ctx.fillStyle = lane.extra ? colours.extra : colours.alive;
    ctx.fillRect(from, place.life, Math.max(2, to - from), BAR);
    if (!span.ended || span.ended === "stopped") return;
    const back = xOf(next ? next.from : data.end);
    ctx.strokeStyle = colours.gap;
    ctx.lineWidth = 1.2;
    ctx.setLineDash([3, 3]);
    ctx.strokeRect(to + 0.5, place.life + 0.5, Math.max(2, back - to - 1), BAR - 1);
    ctx.setLineDash([]);
    ctx.fillStyle = colours.gap;
    ctx.fillRect(to - 1, place.life - 3, 2, BAR + 6);
  });
}

function visible(lane) {
  return [firstAfter(lane.list, timeline.from - lane.longest), firstAfter(lane.list, timeline.to)];
}

// Whether the visible operations can be told apart: each gets four pixels of its row, or there are only a few.
function fewEnoughForBars() {
  const rows = lanes.reduce((sum, lane) => sum + lane.rows.length, 0);
  const max = Math.max(60, Math.min(20000, (plotWidth() * rows) / 4));
  let count = 0;
  for (const lane of lanes) {
    const [first, last] = visible(lane);
    for (let at = first; at < last; at++) {
      const i = lane.list[at];
      count += matches[i] && ops.until[i] >= timeline.from;
    }
    if (count > max) return false;
  }
  return true;
}

// Counts the operations in each column by outcome. Columns are aligned to round times, so they do not flicker.
function histogram() {
  const span = timeline.to - timeline.from;
  const min = (span / plotWidth()) * 3;
  const power = 10 ** Math.floor(Math.log10(min));
  const width = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= min);
  const begin = Math.floor(timeline.from / width);
  const size = Math.floor(timeline.to / width) - begin + 1;
  let up = 1;
  let down = 0;
  const counts = lanes.map((lane) => {
    const own = [OK, REFUSED, OPEN].map(() => new Uint32Array(size));
    const last = firstAfter(lane.list, timeline.to);
    for (let at = firstAfter(lane.list, begin * width); at < last; at++) {
      const i = lane.list[at];
      if (matches[i] && isRequest(i))
        own[ops.outcome[i]][Math.floor(ops.start[i] / width) - begin] += ops.weight[ops.outcome[i]];
    }
    for (let bin = 0; bin < size; bin++) {
      up = Math.max(up, own[OK][bin]);
      down = Math.max(down, own[REFUSED][bin] + own[OPEN][bin]);
    }
    return own;
  });
  return {
    width,
    begin,
    size,
    up,
    down,
    share: down ? Math.min(0.8, Math.max(0.4, Math.sqrt(up) / (Math.sqrt(up) + Math.sqrt(down)))) : 0.98,
    counts,
  };
}

function drawColumns(ctx, bins, number) {
  const place = geometry.places[number];
  const base = Math.round(place.work + place.height * bins.share);
  const up = base - place.work;
  const down = place.work + place.height - base - 1;
  if (!place.height) return;
  const [ok, refused, open] = bins.counts[number];
  const width = Math.max(1, xOf((bins.begin + 1) * bins.width) - xOf(bins.begin * bins.width) - 0.6);
  const one = Math.min(up / Math.sqrt(bins.up), bins.down ? down / Math.sqrt(bins.down) : Infinity);
  const height = (count) => (count ? Math.max(2, one * Math.sqrt(count)) : 0);
  for (let bin = 0; bin < bins.size; bin++) {
    const x = xOf((bins.begin + bin) * bins.width);
    const bad = refused[bin] + open[bin];
    const fall = height(bad);
    const share = bad ? Math.max(refused[bin] ? 2 : 0, (fall * refused[bin]) / bad) : 0;
    if (ok[bin]) {
      const rise = height(ok[bin]);
      ctx.fillStyle = colours.op;
      ctx.fillRect(x, base - rise, width, rise);
    }
    if (refused[bin]) {
      ctx.fillStyle = colours.refused;
      ctx.fillRect(x, base + 1, width, share);
    }
    if (open[bin]) {
      ctx.fillStyle = colours.open;
      ctx.fillRect(x, base + 1 + share, width, Math.max(2, fall - share));
    }
  }
  ctx.fillStyle = colours.line;
  ctx.fillRect(geometry.left, base, geometry.width, 1);
}

// The histogram does not count evaluations of rules, so each gets a tick below it.
function drawRuleTicks(ctx, lane, place) {
  ctx.fillStyle = colours.soft;
  for (const i of lane.list.subarray(...visible(lane)))
    if (matches[i] && isRule(i)) ctx.fillRect(xOf(ops.start[i]), place.work + place.height + 2, 2, 5);
}

function drawBars(ctx, lane, place) {
  if (!place.height) return;
  const [first, last] = visible(lane);
  const height = Math.max(2, place.row - 2);
  const colour = [colours.op, colours.refused, colours.open];
  const withLabels = place.row >= 11;
  ctx.fillStyle = colours.faint;
  lane.rows.forEach((_row, n) =>
    ctx.fillRect(geometry.left, place.work + n * place.row + place.row / 2, geometry.width, 1),
  );
  ctx.font = FONT(9.5, 600);
  ctx.textAlign = "left";
  for (let at = first; at < last; at++) {
    const i = lane.list[at];
    if (!matches[i] || ops.until[i] < timeline.from) continue;
    const from = Math.max(geometry.left - 5, xOf(ops.start[i]));
    const to = Math.min(geometry.width + 5, xOf(ops.until[i]));
    const y = place.work + ops.row[i] * place.row + 1;
    const width = Math.max(1.2, to - from - 0.9);
    ctx.fillStyle = colour[ops.outcome[i]];
    if (affectedAs.has(i)) ctx.fillStyle = colours.lost;
    else if (isRule(i) && ops.outcome[i] === OK) ctx.fillStyle = colours.soft;
    if (ops.outcome[i] === OPEN) drawOpenBar(ctx, from, y, width, height);
    else ctx.fillRect(from, y, width, height);
    if (ops.outcome[i] === REFUSED && width > 7) {
      ctx.fillStyle = colours.card;
      ctx.fillRect(from + 2, y + height / 2 - 0.75, width - 4.6, 1.5);
    }
    if (withLabels && width > 30 && ops.outcome[i] !== REFUSED) drawBarLabel(ctx, i, from, y, width, height);
    if (i === timeline.picked) {
      ctx.strokeStyle = colours.pick;
      ctx.lineWidth = 2;
      ctx.strokeRect(from - 1, y - 1, width + 2, height + 2);
    }
  }
}

function drawOpenBar(ctx, x, y, width, height) {
  const paint = ctx.createLinearGradient(x, 0, x + width, 0);
  paint.addColorStop(0, colours.open);
  paint.addColorStop(1, colours.open + "10");
  ctx.fillStyle = width > 6 ? paint : colours.open;
  ctx.fillRect(x, y, width, height);
}

function drawBarLabel(ctx, i, x, y, width, height) {
  const kind = ops.kinds[ops.kind[i]];
  const value = ops.texts[ops.value[i]];
  const answer = ops.outcome[i] === OK ? ops.texts[ops.answer[i]] : "?";
  const from = Math.max(x, geometry.left);
  const room = width - (from - x) - 6;
  const main = answer ? " → " + answer : " " + value;
  // Values start with the name of their client, so the end is the part worth showing.
  const shorter = kind.op.endsWith("()") ? [formatCall(i)] : [kind.op + main, `${kind.op} …${main.slice(-7)}`];
  for (const text of [formatCall(i) + (answer ? " → " + answer : ""), ...shorter, kind.op])
    if (ctx.measureText(text).width < room) {
      ctx.fillStyle = colours.card;
      ctx.fillText(text, from + 3, y + height - (height - 7) / 2);
      return;
    }
}

function drawPeers(ctx, lane, place) {
  place.seen.forEach(([, spans], n) => {
    const y = place.peersTop + n * PEER_ROW;
    if (!spans.length && lane.life.length) {
      ctx.fillStyle = colours.gap;
      ctx.fillRect(xOf(lane.life[0].from), y + 2, xOf(lane.life[lane.life.length - 1].to) - xOf(lane.life[0].from), 2);
    }
    spans.forEach((span, index) => {
      ctx.fillStyle = colours.link;
      ctx.fillRect(xOf(span.from), y, Math.max(1, xOf(span.to) - xOf(span.from) - 0.5), 5);
      const to = index + 1 < spans.length ? spans[index + 1].from : data.end;
      if (span.ended === "lost" && to > span.to) {
        ctx.fillStyle = colours.gap;
        ctx.fillRect(xOf(span.to), y + 2, Math.max(1, xOf(to) - xOf(span.to)), 2);
      }
    });
  });
  ctx.fillStyle = colours.extra;
  for (const t of lane.refused) ctx.fillRect(xOf(t) - 3, place.bottom - PEER_ROW, 6, 5);
}

// Outlines the operations in the explanations, even those that sampling left out.
function outlineCauses(ctx) {
  if (timeline.mode !== "bars") return;
  for (const cause of data.causes)
    for (const row of cause.rows) {
      const number = lanes.findIndex((lane) => lane.name === row.node);
      const place = geometry.places[number];
      const name = row.client.replace(/[#:].*$/, "");
      if (number < 0 || !place.height) continue;
      const at = lanes[number].rows.findIndex((one) => name === one.name || name === `${row.node}/${one.name}`);
      const x = xOf(row.from);
      const width = Math.max(3, xOf(row.to ?? Math.min(data.end, row.from + 0.05)) - x);
      const y = place.work + Math.max(0, at) * place.row;
      ctx.strokeStyle = row.offender ? colours.failed : colours.ink;
      ctx.lineWidth = row.offender ? 3 : 2;
      ctx.strokeRect(x - 1.5, y - 0.5, width + 3, place.row + 1);
    }
}

function drawGutter(ctx, bins) {
  const g = geometry;
  lanes.forEach((lane, i) => {
    const place = g.places[i];
    ctx.strokeStyle = colours.line;
    ctx.lineWidth = 1;
    if (i || data.roles.length) {
      ctx.beginPath();
      ctx.moveTo(0, Math.round(place.top - PAD / 2) - 1.5);
      ctx.lineTo(g.width, Math.round(place.top - PAD / 2) - 1.5);
      ctx.stroke();
    }
    if (!g.left) return;
    ctx.textAlign = "left";
    ctx.fillStyle = colours.ink;
    ctx.font = FONT(14, 650);
    ctx.fillText(lane.name, 0, place.life + BAR, g.left - 8);
    ctx.fillStyle = colours.soft;
    ctx.font = FONT(10.5);
    ctx.textAlign = "right";
    if (lane.extra) ctx.fillText(lane.extra, g.left - 10, place.life + BAR + 14);
    if (lane.affected.length) {
      ctx.fillStyle = colours.lost;
      ctx.fillText(countAffected(lane.affected), g.left - 10, place.marks + 9, g.left - 14);
      ctx.fillStyle = colours.soft;
    }
    if (bins && place.height) {
      ctx.fillText(`up to ${Math.round(bins.up / bins.width).toLocaleString("en")}/s`, g.left - 10, place.work + 9);
    } else if (place.row >= 10) {
      lane.rows.forEach((row, n) => {
        if (!n || lane.rows[n - 1].name !== row.name)
          ctx.fillText(row.name, g.left - 10, place.work + n * place.row + place.row - 3, g.left - 14);
      });
    }
    place.seen.forEach(([peer], n) =>
      ctx.fillText(
        (result.nodes.includes(peer) || peer.endsWith("others") ? "sees " : "met ") + peer,
        g.left - 10,
        place.peersTop + n * PEER_ROW + 8,
        g.left - 14,
      ),
    );
    if (lane.refused.length) ctx.fillText("refuses a peer", g.left - 10, place.bottom - PEER_ROW + 7, g.left - 14);
  });
}

// The markers: the end of each cause's offending operation, and the errors that steps recorded.
const invalidOps = (function () {
  const noted = data.lanes.flatMap((lane) => lane.bad.slice(0, 5).map(([t, text]) => ({at: t, node: lane.name, text})));
  const found = data.causes.map((cause) => ({at: cause.at, node: cause.node, text: `${cause.title}: ${cause.kind}`}));
  const left = noted.filter(
    (one) => !found.some((other) => other.node === one.node && Math.abs(other.at - one.at) < 0.002),
  );
  return [...found, ...left].sort((a, b) => a.at - b.at);
})();

function drawInvalidOps(ctx) {
  invalidOps.forEach((bad, index) => {
    const number = lanes.findIndex((lane) => lane.name === bad.node);
    const x = xOf(bad.at);
    const g = geometry;
    if (x < g.left - 1 || x > g.width) return;
    const place = g.places[Math.max(0, number)];
    const y = place.life + BAR / 2;
    ctx.strokeStyle = colours.failed;
    ctx.lineWidth = 1;
    ctx.setLineDash([4, 4]);
    ctx.beginPath();
    ctx.moveTo(x, index ? place.top : g.head);
    ctx.lineTo(x, index ? place.bottom : g.height);
    ctx.stroke();
    ctx.setLineDash([]);
    ctx.fillStyle = colours.failed;
    ctx.beginPath();
    ctx.arc(x, y, 8, 0, 7);
    ctx.fill();
    ctx.strokeStyle = colours.card;
    ctx.lineWidth = 1.5;
    ctx.stroke();
    ctx.fillStyle = colours.card;
    ctx.font = FONT(12, 700);
    ctx.textAlign = "center";
    ctx.fillText("!", x, y + 4.5);
    if (index) return;
    ctx.font = FONT(11, 700);
    const text = "first invalid operation";
    const width = ctx.measureText(text).width + 8;
    const left = Math.max(g.left, Math.min(x - width / 2, g.width - width));
    ctx.fillStyle = colours.failed;
    ctx.fillRect(left, g.head - 2, width, 15);
    ctx.fillStyle = colours.card;
    ctx.textAlign = "left";
    ctx.fillText(text, left + 4, g.head + 9);
  });
}

// The overview of the whole run is cached until the filters change.
let overviewCache = null;
function drawOverview() {
  const one = $("overview");
  const ctx = one.getContext("2d");
  const g = geometry;
  const at = (t) => g.left + (plotWidth() * t) / timeline.whole;
  if (!overviewCache || timeline.filtersChanged || overviewCache.width !== one.width) {
    overviewCache = document.createElement("canvas");
    overviewCache.width = one.width;
    overviewCache.height = one.height;
    timeline.filtersChanged = false;
    const paint = overviewCache.getContext("2d");
    const size = Math.max(1, Math.floor(plotWidth() / 2));
    const good = new Uint32Array(size);
    const bad = new Uint32Array(size);
    for (let i = 0; i < ops.n; i++)
      if (matches[i] && isRequest(i))
        (ops.outcome[i] === OK ? good : bad)[Math.min(size - 1, Math.floor((ops.start[i] / timeline.whole) * size))] +=
          ops.weight[ops.outcome[i]];
    let max = 1;
    for (let bin = 0; bin < size; bin++) max = Math.max(max, good[bin] + bad[bin]);
    paint.setTransform(ratio, 0, 0, ratio, 0, 0);
    paint.fillStyle = colours.faint;
    paint.fillRect(g.left, 0, plotWidth(), 44);
    paint.fillStyle = colours.fault;
    paint.globalAlpha = 0.32;
    for (const fault of data.faults)
      paint.fillRect(at(fault.from), 0, Math.max(1.5, at(fault.to) - at(fault.from)), 44);
    paint.globalAlpha = 1;
    for (let bin = 0; bin < size; bin++) {
      const up = (n) => (n ? Math.max(1, (38 * n) / max) : 0);
      const h = up(good[bin]);
      const b = up(bad[bin]);
      paint.fillStyle = colours.op;
      paint.fillRect(g.left + bin * 2, 44 - h, 1.5, h);
      paint.fillStyle = colours.refused;
      paint.fillRect(g.left + bin * 2, 44 - h - b, 1.5, b);
    }
    paint.fillStyle = colours.lost;
    for (const op of affected) paint.fillRect(at(op.start) - 1, 0, 2, 6);
    paint.fillStyle = colours.failed;
    for (const one of invalidOps) paint.fillRect(at(one.at) - 1, 0, 2, 44);
  }
  ctx.setTransform(1, 0, 0, 1, 0, 0);
  ctx.clearRect(0, 0, one.width, one.height);
  ctx.drawImage(overviewCache, 0, 0);
  ctx.setTransform(ratio, 0, 0, ratio, 0, 0);
  const from = at(timeline.from);
  const to = at(timeline.to);
  ctx.fillStyle = colours.card;
  ctx.globalAlpha = 0.65;
  ctx.fillRect(g.left, 0, from - g.left, 44);
  ctx.fillRect(to, 0, g.width - g.right - to, 44);
  ctx.globalAlpha = 1;
  ctx.strokeStyle = colours.soft;
  ctx.lineWidth = 1.5;
  ctx.strokeRect(Math.min(from, to - 3) + 0.75, 0.75, Math.max(3, to - from) - 1.5, 42.5);
  if (g.left) {
    ctx.fillStyle = colours.soft;
    ctx.font = FONT(10.5);
    ctx.textAlign = "right";
    ctx.fillText("whole run", g.left - 10, 26);
  }
}
