// A scene is all that one frame of the timeline is drawn from: the model, the view, the geometry and the colours.
"use strict";

const AXIS = 22;
const STEPS = 20;
const LINE = 15;
const BAR = 9;
const PEER_ROW = 12;
const PAD = 12;
const OVERVIEW_HEIGHT = 44;
const NARROW = 640;
const MAX_CAPTION_LINES = 5;
const COLOURS = [
  ...["card", "ink", "soft", "line", "faint", "ok", "failed", "unknown"],
  ...["op", "refused", "open", "fault", "fault-ink", "alive", "link", "gap", "extra", "pick", "lost", "role"],
];

function makeScene(ctx, {model, matches, view, geometry, theme}) {
  const range = view.range;
  const span = range.to - range.from;
  const scene = {
    ...theme,
    ctx,
    model,
    lanes: model.lanes,
    ops: model.ops,
    matches,
    range,
    geometry,
    picked: selectedIndex(model, view.selection, "operation"),
    xOf: (t) => geometry.left + (geometry.plotWidth * (t - range.from)) / span,
    timeAt: (x) => range.from + ((x - geometry.left) / geometry.plotWidth) * span,
  };
  scene.bins = fewEnoughForBars(scene) ? null : histogram(scene);
  scene.intervals = model.requests.length ? measureIntervals(scene) : [];
  return scene;
}

function readTheme(element) {
  const style = getComputedStyle(element);
  const colours = Object.fromEntries(COLOURS.map((name) => [name, style.getPropertyValue("--" + name).trim()]));
  const hatch = el("canvas", {width: 8, height: 8});
  const ctx = hatch.getContext("2d");
  ctx.strokeStyle = colours.fault;
  ctx.lineWidth = 1.4;
  ctx.globalAlpha = 0.55;
  ctx.beginPath();
  ctx.moveTo(-2, 6);
  ctx.lineTo(6, -2);
  ctx.moveTo(2, 10);
  ctx.lineTo(10, 2);
  ctx.stroke();
  return {colours, hatch};
}

// Computes the geometry in CSS pixels. It does not depend on the view, so rows stay in place while the user zooms.
function layoutTimeline(model, width) {
  const narrow = width < NARROW;
  const left = narrow ? 68 : 132;
  const right = narrow ? 2 : 10;
  const steps = model.steps.some((step) => step.seconds > 0) ? STEPS : 0;
  const roles = layoutRoles(model, AXIS + steps + (model.invalidOps.length ? 22 : 10), narrow);
  let y = roles.bottom;
  const places = model.lanes.map((lane) => {
    const place = layoutLane(model, lane, y, narrow);
    y = place.bottom + PAD;
    return place;
  });
  const charts = layoutCharts(model, y);
  return {
    narrow,
    width,
    height: charts.bottom + 4,
    ratio: Math.min(2, window.devicePixelRatio || 1),
    left,
    right,
    plotWidth: Math.max(1, width - left - right),
    head: AXIS + steps,
    steps,
    roles,
    places,
    charts,
  };
}

// On a narrow screen a node's name has a line of its own, and the labels of faults collide even if the faults do not.
function layoutLane(model, lane, heading, narrow) {
  const wanted = narrow ? lane.faults.length : mostAtOnce(lane.faults);
  const captionLines = Math.max(1, Math.min(MAX_CAPTION_LINES, wanted));
  const top = heading + (narrow ? LINE + 2 : 0);
  const life = top + 4 + LINE * captionLines;
  const marks = life + BAR + 6;
  const work = marks + (lane.affected.length ? MARK_ROW : 0);
  const height = lane.rows.length ? Math.max(46, Math.min(156, lane.rows.length * 13)) : 0;
  const row = height / Math.max(1, lane.rows.length);
  const seen = peerRows(model, lane);
  const peersTop = work + (height ? height + 8 : 2);
  const bottom = peersTop + seen.length * PEER_ROW + (lane.refused.length ? PEER_ROW : 0) + 2;
  return {heading, top, captionLines, life, marks, work, height, row, seen, peersTop, bottom};
}

function mostAtOnce(faults) {
  let active = [];
  let most = 0;
  for (const fault of faults) {
    active = [...active.filter((other) => other.healed > fault.from), fault];
    most = Math.max(most, active.length);
  }
  return most;
}

// The peers that a node lists. Those it never lost share one row.
function peerRows(model, lane) {
  const linked = model.lanes.some((one) => Object.values(one.sees).some((all) => all.length));
  const all = Object.entries(lane.sees).filter(
    ([peer, spans]) => spans.length || (linked && model.nodes.includes(peer)),
  );
  const steady = all.filter(
    ([peer, spans]) =>
      model.nodes.includes(peer) &&
      spans.length &&
      !spans.some((span) => span.ended === "lost" || span.ended === "died"),
  );
  if (steady.length < 2) return all;
  const row = [
    `${steady.length} others`,
    [
      {
        from: Math.max(...steady.map(([, spans]) => spans[0].from)),
        to: model.end,
        ended: "",
        peers: steady.map(([peer]) => peer),
      },
    ],
  ];
  return [row, ...all.filter((one) => !steady.includes(one))];
}

function resizeCanvas(canvas, geometry, height) {
  canvas.width = Math.round(geometry.width * geometry.ratio);
  canvas.height = Math.round(height * geometry.ratio);
  canvas.style.height = height + "px";
}
