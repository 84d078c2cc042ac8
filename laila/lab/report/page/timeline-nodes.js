// Draws what happened to each node: its faults, when it was up, and which peers it saw.
"use strict";

const MAX_FAULT_LABELS = 12;

function drawFaults(scene, lane, place) {
  const {ctx, geometry, colours, hatch, xOf} = scene;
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

// The labels of a node's faults, and of the exits that no fault explains.
function captionsOf(scene, lane) {
  const {ctx, model, range, colours, xOf} = scene;
  const inView = (from, to) => to >= range.from && from <= range.to;
  let faults = lane.faults.filter((fault) => inView(fault.from, fault.healed));
  // Among many faults, a label that is wider than its own would seem to name the next ones too.
  if (faults.length > MAX_FAULT_LABELS)
    faults = faults.filter((fault) => ctx.measureText(fault.label).width < xOf(fault.healed) - xOf(fault.from));
  const captions = faults.map((fault) => ({
    text: fault.label.replace("-9", "−9"),
    at: fault.from,
    colour: colours["fault-ink"],
  }));
  lane.life.forEach((span, index) => {
    if (!inView(span.to, lane.life[index + 1]?.from ?? model.end)) return;
    const explained = lane.faults.some((fault) => fault.from - 0.5 <= span.to && span.to <= fault.healed + 0.5);
    if (span.ended === "exited by itself") captions.push({text: "exit", at: span.to, colour: colours.failed});
    if (span.ended === "killed" && !explained) captions.push({text: "kill −9", at: span.to, colour: colours.failed});
  });
  return captions.sort((a, b) => a.at - b.at);
}

// Puts each caption on the first line that has room for it.
function drawCaptions(scene, lane, place) {
  const {ctx, geometry, colours, xOf} = scene;
  const freeFrom = new Array(place.captionLines).fill(0);
  ctx.font = FONT(11, 600);
  ctx.textAlign = "left";
  for (const {text, at, colour} of captionsOf(scene, lane)) {
    const width = Math.min(ctx.measureText(text).width, geometry.plotWidth - 6);
    const x = 3 + Math.max(geometry.left, Math.min(xOf(at), geometry.left + geometry.plotWidth - width - 6));
    const line = freeFrom.findIndex((free) => free <= x);
    if (line < 0) continue;
    const y = place.top + line * LINE;
    ctx.fillStyle = colours.card;
    ctx.globalAlpha = 0.85;
    ctx.fillRect(x - 2, y + 1, width + 4, 14);
    ctx.globalAlpha = 1;
    ctx.fillStyle = colour;
    ctx.fillText(text, x, y + 12, width);
    freeFrom[line] = x + width + 6;
  }
}

function drawUptime(scene, lane, place) {
  const {ctx, model, geometry, colours, xOf} = scene;
  if (lane.name === model.test) {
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
    const back = xOf(next ? next.from : model.end);
    ctx.strokeStyle = colours.gap;
    ctx.lineWidth = 1.2;
    ctx.setLineDash([3, 3]);
    ctx.strokeRect(to + 0.5, place.life + 0.5, Math.max(2, back - to - 1), BAR - 1);
    ctx.setLineDash([]);
    ctx.fillStyle = colours.gap;
    ctx.fillRect(to - 1, place.life - 3, 2, BAR + 6);
  });
}

function drawPeers(scene, lane, place) {
  const {ctx, model, colours, xOf} = scene;
  place.seen.forEach(([, spans], n) => {
    const y = place.peersTop + n * PEER_ROW;
    if (!spans.length && lane.life.length) {
      ctx.fillStyle = colours.gap;
      ctx.fillRect(xOf(lane.life[0].from), y + 2, xOf(lane.life[lane.life.length - 1].to) - xOf(lane.life[0].from), 2);
    }
    spans.forEach((span, index) => {
      ctx.fillStyle = colours.link;
      ctx.fillRect(xOf(span.from), y, Math.max(1, xOf(span.to) - xOf(span.from) - 0.5), 5);
      const to = index + 1 < spans.length ? spans[index + 1].from : model.end;
      if (span.ended === "lost" && to > span.to) {
        ctx.fillStyle = colours.gap;
        ctx.fillRect(xOf(span.to), y + 2, Math.max(1, xOf(to) - xOf(span.to)), 2);
      }
    });
  });
  ctx.fillStyle = colours.extra;
  for (const t of lane.refused) ctx.fillRect(xOf(t) - 3, place.bottom - PEER_ROW, 6, 5);
}
