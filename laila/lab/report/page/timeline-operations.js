// Draws the operations: a histogram while there are too many to tell apart, otherwise a row for each client.
"use strict";

function visibleOperations(scene, lane) {
  const {ops, range} = scene;
  return [firstAfter(ops, lane.list, range.from - lane.longest), firstAfter(ops, lane.list, range.to)];
}

// Whether the visible operations can be told apart: each gets four pixels of its row, or there are only a few.
function fewEnoughForBars(scene) {
  const {lanes, ops, matches, range, geometry} = scene;
  const rows = lanes.reduce((sum, lane) => sum + lane.rows.length, 0);
  const max = Math.max(60, Math.min(20000, (geometry.plotWidth * rows) / 4));
  let count = 0;
  for (const lane of lanes) {
    const [first, last] = visibleOperations(scene, lane);
    for (let at = first; at < last; at++) {
      const i = lane.list[at];
      count += matches[i] && ops.until[i] >= range.from;
    }
    if (count > max) return false;
  }
  return true;
}

// Counts the operations in each column by outcome. Columns are aligned to round times, so they do not flicker.
function histogram(scene) {
  const {lanes, ops, matches, range, geometry} = scene;
  const span = range.to - range.from;
  const min = (span / geometry.plotWidth) * 3;
  const power = 10 ** Math.floor(Math.log10(min));
  const width = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= min);
  const begin = Math.floor(range.from / width);
  const size = Math.floor(range.to / width) - begin + 1;
  let up = 1;
  let down = 0;
  const counts = lanes.map((lane) => {
    const own = [OK, REFUSED, OPEN].map(() => new Uint32Array(size));
    const last = firstAfter(ops, lane.list, range.to);
    for (let at = firstAfter(ops, lane.list, begin * width); at < last; at++) {
      const i = lane.list[at];
      if (matches[i] && isRequest(ops, i))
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

function drawColumns(scene, bins, number) {
  const {ctx, geometry, colours, xOf} = scene;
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
function drawRuleTicks(scene, lane, place) {
  const {ctx, ops, matches, colours, xOf} = scene;
  ctx.fillStyle = colours.soft;
  for (const i of lane.list.subarray(...visibleOperations(scene, lane)))
    if (matches[i] && isRule(ops, i)) ctx.fillRect(xOf(ops.start[i]), place.work + place.height + 2, 2, 5);
}

function drawBars(scene, lane, place) {
  const {ctx, model, ops, matches, range, geometry, colours, xOf} = scene;
  if (!place.height) return;
  const [first, last] = visibleOperations(scene, lane);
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
    if (!matches[i] || ops.until[i] < range.from) continue;
    const from = Math.max(geometry.left - 5, xOf(ops.start[i]));
    const to = Math.min(geometry.width + 5, xOf(ops.until[i]));
    const y = place.work + ops.row[i] * place.row + 1;
    const width = Math.max(1.2, to - from - 0.9);
    ctx.fillStyle = colour[ops.outcome[i]];
    if (model.affectedAs.has(i)) ctx.fillStyle = colours.lost;
    else if (isRule(ops, i) && ops.outcome[i] === OK) ctx.fillStyle = colours.soft;
    if (ops.outcome[i] === OPEN) drawOpenBar(scene, from, y, width, height);
    else ctx.fillRect(from, y, width, height);
    if (ops.outcome[i] === REFUSED && width > 7) {
      ctx.fillStyle = colours.card;
      ctx.fillRect(from + 2, y + height / 2 - 0.75, width - 4.6, 1.5);
    }
    if (withLabels && width > 30 && ops.outcome[i] !== REFUSED) drawBarLabel(scene, i, from, y, width, height);
    if (i === scene.picked) {
      ctx.strokeStyle = colours.pick;
      ctx.lineWidth = 2;
      ctx.strokeRect(from - 1, y - 1, width + 2, height + 2);
    }
  }
}

function drawOpenBar(scene, x, y, width, height) {
  const {ctx, colours} = scene;
  const paint = ctx.createLinearGradient(x, 0, x + width, 0);
  paint.addColorStop(0, colours.open);
  paint.addColorStop(1, colours.open + "10");
  ctx.fillStyle = width > 6 ? paint : colours.open;
  ctx.fillRect(x, y, width, height);
}

function drawBarLabel(scene, i, x, y, width, height) {
  const {ctx, ops, geometry, colours} = scene;
  const kind = ops.kinds[ops.kind[i]];
  const value = ops.texts[ops.value[i]];
  const answer = ops.outcome[i] === OK ? ops.texts[ops.answer[i]] : "?";
  const from = Math.max(x, geometry.left);
  const room = width - (from - x) - 6;
  const main = answer ? " → " + answer : " " + value;
  // Values start with the name of their client, so the end is the part worth showing.
  const shorter = kind.op.endsWith("()") ? [formatCall(ops, i)] : [kind.op + main, `${kind.op} …${main.slice(-7)}`];
  for (const text of [formatCall(ops, i) + (answer ? " → " + answer : ""), ...shorter, kind.op])
    if (ctx.measureText(text).width < room) {
      ctx.fillStyle = colours.card;
      ctx.fillText(text, from + 3, y + height - (height - 7) / 2);
      return;
    }
}

// Outlines the operations in the explanations, even those that sampling left out.
function outlineCauses(scene) {
  const {ctx, model, lanes, geometry, colours, xOf} = scene;
  if (scene.bins) return;
  for (const cause of model.causes)
    for (const row of cause.rows) {
      const number = lanes.findIndex((lane) => lane.name === row.node);
      const place = geometry.places[number];
      const name = row.client.replace(/[#:].*$/, "");
      if (number < 0 || !place.height) continue;
      const at = lanes[number].rows.findIndex((one) => name === one.name || name === `${row.node}/${one.name}`);
      const x = xOf(row.from);
      const width = Math.max(3, xOf(row.to ?? Math.min(model.end, row.from + 0.05)) - x);
      const y = place.work + Math.max(0, at) * place.row;
      ctx.strokeStyle = row.offender ? colours.failed : colours.ink;
      ctx.lineWidth = row.offender ? 3 : 2;
      ctx.strokeRect(x - 1.5, y - 0.5, width + 3, place.row + 1);
    }
}
