// Draws a scene of the timeline, with its axis, its steps, its labels and its invalid operations.
"use strict";

const FONT = (size, weight) =>
  `${weight || 400} ${size}px system-ui, -apple-system, "Segoe UI", Roboto, "DejaVu Sans", sans-serif`;

function drawScene(scene) {
  const {ctx, lanes, geometry, colours, bins} = scene;
  ctx.setTransform(geometry.ratio, 0, 0, geometry.ratio, 0, 0);
  ctx.fillStyle = colours.card;
  ctx.fillRect(0, 0, geometry.width, geometry.height);
  ctx.font = FONT(11);
  ctx.textBaseline = "alphabetic";
  drawAxis(scene);
  clipToPlot(scene);
  drawSteps(scene);
  lanes.forEach((lane, number) => {
    const place = geometry.places[number];
    drawFaults(scene, lane, place);
    drawUptime(scene, lane, place);
    if (bins) {
      drawColumns(scene, bins, number);
      drawRuleTicks(scene, lane, place);
    } else {
      drawBars(scene, lane, place);
    }
    drawAffected(scene, lane, place);
    drawPeers(scene, lane, place);
    drawCaptions(scene, lane, place);
  });
  outlineCauses(scene);
  ctx.restore();
  drawRoles(scene);
  drawCharts(scene);
  lanes.forEach((lane, number) => {
    drawLaneName(scene, lane, number);
    drawRowLabels(scene, lane, geometry.places[number]);
  });
  drawInvalidOps(scene);
}

// Sets a clipping region, which lasts until `ctx.restore()`.
function clipToPlot(scene) {
  const {ctx, geometry} = scene;
  ctx.save();
  ctx.beginPath();
  ctx.rect(geometry.left, 0, geometry.plotWidth, geometry.height);
  ctx.clip();
}

function tickStep(scene, span) {
  const {geometry} = scene;
  const min = span / Math.max(3, geometry.plotWidth / 105);
  const power = 10 ** Math.floor(Math.log10(min));
  return (
    (min > 20
      ? [30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400, 43200, 86400]
      : [1, 2, 5, 10].map((n) => n * power)
    ).find((step) => step >= min) || 10 * power
  );
}

function formatTick(scene, t, step) {
  const {model} = scene;
  if (model.end >= 600 && step >= 1) return `${Math.floor(t / 60)}:${String(Math.round(t % 60)).padStart(2, "0")}`;
  return t.toFixed(Math.max(0, -Math.floor(Math.log10(step) + 1e-9))) + " s";
}

function drawAxis(scene) {
  const {ctx, range, geometry, colours, xOf} = scene;
  const step = tickStep(scene, range.to - range.from);
  ctx.textAlign = "center";
  ctx.fillStyle = colours.soft;
  ctx.strokeStyle = colours.line;
  ctx.lineWidth = 1;
  ctx.beginPath();
  for (let n = Math.ceil(range.from / step - 1e-9); n * step <= range.to + 1e-12; n++) {
    const x = Math.round(xOf(n * step)) + 0.5;
    ctx.moveTo(x, AXIS - 4);
    ctx.lineTo(x, geometry.height);
    const text = formatTick(scene, n * step, step);
    const half = ctx.measureText(text).width / 2;
    ctx.fillText(text, Math.min(geometry.width - half - 1, Math.max(half + 1, x)), 13);
  }
  ctx.stroke();
}

function drawSteps(scene) {
  const {ctx, model, geometry, colours, xOf} = scene;
  if (!geometry.steps) return;
  const fill = {ok: colours.ok, failed: colours.failed, error: colours.unknown, skipped: colours.line};
  ctx.textAlign = "center";
  for (const step of model.steps) {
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

function drawLaneName(scene, lane, number) {
  const {ctx, model, geometry, colours} = scene;
  const place = geometry.places[number];
  if (number || model.roles.length) {
    ctx.fillStyle = colours.line;
    ctx.fillRect(0, Math.round(place.heading - PAD / 2) - 2, geometry.width, 1);
  }
  ctx.textAlign = "left";
  ctx.fillStyle = colours.ink;
  ctx.font = FONT(14, 650);
  if (geometry.narrow) ctx.fillText(lane.name, 0, place.heading + 11, geometry.width);
  else ctx.fillText(lane.name, 0, place.life + BAR, geometry.left - 8);
}

function drawRowLabels(scene, lane, place) {
  const {model, colours, bins} = scene;
  if (lane.extra) drawRowLabel(scene, lane.extra, place.life + BAR + 14);
  if (lane.affected.length) drawRowLabel(scene, countAffected(lane.affected), place.marks + 9, colours.lost);
  if (bins && place.height) {
    drawRowLabel(scene, `up to ${Math.round(bins.up / bins.width).toLocaleString("en")}/s`, place.work + 9);
  } else if (place.row >= 10) {
    lane.rows.forEach((row, n) => {
      if (lane.rows[n - 1]?.name !== row.name) drawRowLabel(scene, row.name, place.work + (n + 1) * place.row - 3);
    });
  }
  place.seen.forEach(([peer], n) => {
    const verb = model.nodes.includes(peer) || peer.endsWith("others") ? "sees" : "met";
    drawRowLabel(scene, `${verb} ${peer}`, place.peersTop + n * PEER_ROW + 8);
  });
  if (lane.refused.length) drawRowLabel(scene, "refuses a peer", place.bottom - PEER_ROW + 7);
}

function drawRowLabel(scene, text, y, colour = scene.colours.soft) {
  const {ctx, geometry} = scene;
  const right = geometry.left - (geometry.narrow ? 4 : 10);
  ctx.fillStyle = colour;
  ctx.font = FONT(10.5);
  ctx.textAlign = "right";
  ctx.fillText(text, right, y, right);
}

function drawInvalidOps(scene) {
  const {ctx, model, lanes, geometry, colours, xOf} = scene;
  model.invalidOps.forEach((bad, index) => {
    const number = lanes.findIndex((lane) => lane.name === bad.node);
    const x = xOf(bad.at);
      if (x < geometry.left - 1 || x > geometry.width) return;
    const place = geometry.places[Math.max(0, number)];
    const y = place.life + BAR / 2;
    ctx.strokeStyle = colours.failed;
    ctx.lineWidth = 1;
    ctx.setLineDash([4, 4]);
    ctx.beginPath();
    ctx.moveTo(x, index ? place.top : geometry.head);
    ctx.lineTo(x, index ? place.bottom : geometry.height);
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
    const left = Math.max(geometry.left, Math.min(x - width / 2, geometry.width - width));
    ctx.fillStyle = colours.failed;
    ctx.fillRect(left, geometry.head - 2, width, 15);
    ctx.fillStyle = colours.card;
    ctx.textAlign = "left";
    ctx.fillText(text, left + 4, geometry.head + 9);
  });
}
