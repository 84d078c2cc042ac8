// Throughput and latency over time, under the shading of all faults. They follow the timeline's range and filters.
"use strict";

const CHART_HEIGHT = 72;
const CHART_GAP = 22;
const MIN_LATENCY = 1e-6;

function layoutCharts(model, top) {
  if (!model.requests.length) return {top, bottom: top};
  const throughput = top + 8;
  const latency = throughput + CHART_HEIGHT + CHART_GAP;
  return {top, throughput, latency, bottom: latency + CHART_HEIGHT + 4};
}

// Divides the visible range into intervals, and measures the requests that began in each.
function measureIntervals(scene) {
  const {model, ops, range, geometry} = scene;
  const count = firstAfter(ops, model.requests, range.to) - firstAfter(ops, model.requests, range.from);
  // An interval needs several requests for its rate and its percentiles to mean anything.
  const min = (range.to - range.from) / Math.max(4, Math.min(geometry.plotWidth / 5, count / 5));
  const power = 10 ** Math.floor(Math.log10(min));
  const width = [1, 2, 5, 10].map((n) => n * power).find((n) => n >= min);
  const intervals = [];
  for (let n = Math.floor(range.from / width); n * width < range.to; n++)
    intervals.push(measureInterval(scene, n * width, (n + 1) * width));
  return intervals;
}

function measureInterval(scene, from, to) {
  const {model, ops, matches} = scene;
  const rates = [0, 0, 0];
  const durations = [];
  for (const i of model.requests.subarray(firstAfter(ops, model.requests, from), firstAfter(ops, model.requests, to))) {
    if (!matches[i]) continue;
    rates[ops.outcome[i]] += ops.weight[ops.outcome[i]] / (to - from);
    if (ops.outcome[i] === OK) durations.push(Math.max(MIN_LATENCY, ops.end[i] - ops.start[i]));
  }
  const sorted = Float64Array.from(durations).sort();
  const percentile = (share) => sorted[Math.ceil(share * sorted.length) - 1];
  return {from, to, rates, median: percentile(0.5), p99: percentile(0.99)};
}

const threeDigits = (n) => n.toLocaleString("en", {maximumSignificantDigits: 3});
const formatRate = (rate) => `${threeDigits(rate)}/s`;
const formatLatency = (t) => (t < 1 ? `${threeDigits(t * 1000)} ms` : `${threeDigits(t)} s`);

function drawCharts(scene) {
  const {ctx, model, geometry, colours} = scene;
  if (!model.requests.length) return;
  const place = geometry.charts;
  ctx.fillStyle = colours.line;
  ctx.fillRect(0, place.top - PAD / 2 - 2, geometry.width, 1);
  clipToPlot(scene);
  for (const top of [place.throughput, place.latency]) shadeFaults(scene, top);
  const rates = drawThroughput(scene, place.throughput);
  const latencies = drawLatency(scene, place.latency);
  ctx.restore();
  labelChart(scene, place.throughput, "throughput", rates, []);
  labelChart(scene, place.latency, "latency", latencies, [
    ["p99", colours.ink],
    ["median", colours.op],
  ]);
}

// Shades all faults with one path, so that overlapping ones do not get darker.
function shadeFaults(scene, top) {
  const {ctx, model, colours, xOf} = scene;
  ctx.fillStyle = colours.fault;
  ctx.globalAlpha = 0.13;
  for (const end of ["to", "healed"]) {
    ctx.beginPath();
    for (const fault of model.faults)
      ctx.rect(xOf(fault.from), top, Math.max(2, xOf(fault[end]) - xOf(fault.from)), CHART_HEIGHT);
    ctx.fill();
  }
  ctx.globalAlpha = 1;
}

// Stacks the outcomes. Returns the labels for the top and the bottom of the scale.
function drawThroughput(scene, top) {
  const {ctx, colours, xOf} = scene;
  const max = Math.max(...scene.intervals.map(({rates}) => rates[OK] + rates[REFUSED] + rates[OPEN]));
  for (const {from, to, rates} of scene.intervals) {
    let y = top + CHART_HEIGHT;
    [colours.op, colours.refused, colours.open].forEach((colour, outcome) => {
      const height = rates[outcome] ? Math.max(1.5, (CHART_HEIGHT * rates[outcome]) / max) : 0;
      y -= height;
      ctx.fillStyle = colour;
      ctx.fillRect(xOf(from), y, xOf(to) - xOf(from) - 1, height);
    });
  }
  return [max ? formatRate(max) : "", "0"];
}

// Draws latency on a logarithmic scale, with gaps where nothing succeeded. Returns the labels of the scale's ends.
function drawLatency(scene, top) {
  const {ctx, geometry, colours, xOf} = scene;
  const measured = scene.intervals.filter((one) => one.median);
  if (!measured.length) return ["", ""];
  const low = Math.floor(Math.log10(Math.min(...measured.map((one) => one.median))));
  const high = Math.floor(Math.log10(Math.max(...measured.map((one) => one.p99)))) + 1;
  const yOf = (t) => top + (CHART_HEIGHT * (high - Math.log10(t))) / (high - low);
  ctx.fillStyle = colours.line;
  for (let power = low; power <= high; power++)
    ctx.fillRect(geometry.left, Math.round(yOf(10 ** power)), geometry.plotWidth, 1);
  for (const [name, colour, width] of [
    ["p99", colours.ink, 1],
    ["median", colours.op, 2],
  ]) {
    ctx.strokeStyle = colour;
    ctx.lineWidth = width;
    ctx.beginPath();
    measured.forEach((one, index) => {
      if (measured[index - 1]?.to === one.from) ctx.lineTo(xOf(one.from), yOf(one[name]));
      else ctx.moveTo(xOf(one.from), yOf(one[name]));
      ctx.lineTo(xOf(one.to), yOf(one[name]));
    });
    ctx.stroke();
  }
  return [formatLatency(10 ** high), formatLatency(10 ** low)];
}

function labelChart(scene, top, title, [highest, lowest], series) {
  const {ctx, geometry, colours} = scene;
  const gutter = geometry.narrow ? 0 : geometry.left;
  ctx.textAlign = "left";
  ctx.fillStyle = colours.ink;
  ctx.font = FONT(gutter ? 14 : 11, 650);
  ctx.fillText(title, 0, gutter ? top + 28 : top - 3);
  ctx.font = FONT(10.5);
  series.forEach(([name, colour], index) => {
    ctx.fillStyle = colour;
    if (gutter) ctx.fillText(`— ${name}`, 0, top + 44 + index * 13);
    else ctx.fillText(`— ${name}`, 60 + index * 50, top - 3);
  });
  ctx.fillStyle = colours.soft;
  ctx.textAlign = "right";
  if (gutter) {
    ctx.fillText(highest, gutter - 10, top + 9);
    ctx.fillText(lowest, gutter - 10, top + CHART_HEIGHT);
  } else if (highest) ctx.fillText(`${lowest} to ${highest}`, geometry.width, top - 3);
}

function chartsAt(scene, t) {
  const {model} = scene;
  const found = scene.intervals.find((one) => one.from <= t && t < one.to);
  if (!found) return null;
  const width = found.to - found.from;
  const [ok, refused, open] = found.rates.map(formatRate);
  const during = model.faults.filter((one) => one.from <= t && t <= one.healed).map((one) => one.spec);
  return {
    lines: [
      `${formatTick(scene, found.from, width)} to ${formatTick(scene, found.to, width)}`,
      `${ok} succeeded, ${refused} refused, ${open} without a response`,
      found.median ? `median ${formatLatency(found.median)}, p99 ${formatLatency(found.p99)}` : "",
      during.length ? `during ${during.join(", ")}` : "",
    ],
  };
}
