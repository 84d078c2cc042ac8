// The strip above the timeline: the whole run, with a frame around the visible range that can be dragged.
"use strict";

function createOverview(view) {
  const element = el("canvas", {class: "overview", "aria-hidden": "true"});
  let scene = null;
  let background = null;
  let drag = null;

  function render(next) {
    // The background counts all operations, so it is kept while only the range or the selection changes.
    if (["matches", "geometry", "colours"].some((name) => next[name] !== scene?.[name])) {
      resizeCanvas(element, next.geometry, OVERVIEW_HEIGHT);
      background = drawWholeRun(next);
    }
    scene = next;
    drawOverview({...scene, ctx: element.getContext("2d")}, background);
  }

  const seconds = (pixels) => (pixels / scene.geometry.plotWidth) * scene.model.end;

  function timeOf(event) {
    const x = event.clientX - element.getBoundingClientRect().left - scene.geometry.left;
    return Math.max(0, Math.min(scene.model.end, seconds(x)));
  }

  element.addEventListener("pointerdown", (event) => {
    const t = timeOf(event);
    const {from, to} = view.range;
    element.setPointerCapture(event.pointerId);
    if (view.showsAll || event.shiftKey) drag = {fixed: t};
    else if (Math.abs(t - from) < seconds(6)) drag = {fixed: to};
    else if (Math.abs(t - to) < seconds(6)) drag = {fixed: from};
    else {
      if (t < from || t > to) view.pan(t - view.middle);
      drag = {offset: t - view.range.from};
    }
  });
  element.addEventListener("pointermove", (event) => {
    if (!drag) return;
    const t = timeOf(event);
    if (drag.fixed === undefined) view.pan(t - drag.offset - view.range.from);
    else if (Math.abs(t - drag.fixed) > seconds(3)) view.show(Math.min(t, drag.fixed), Math.max(t, drag.fixed));
  });
  for (const type of ["pointerup", "pointercancel"])
    element.addEventListener(type, () => {
      drag = null;
    });

  return {element, render};
}

const overviewX = ({model, geometry}, t) => geometry.left + (geometry.plotWidth * t) / model.end;

function drawWholeRun(scene) {
  const {model, geometry, colours} = scene;
  const canvas = el("canvas");
  resizeCanvas(canvas, geometry, OVERVIEW_HEIGHT);
  const ctx = canvas.getContext("2d");
  const xOf = (t) => overviewX(scene, t);
  ctx.scale(geometry.ratio, geometry.ratio);
  ctx.fillStyle = colours.faint;
  ctx.fillRect(geometry.left, 0, geometry.plotWidth, OVERVIEW_HEIGHT);
  ctx.fillStyle = colours.fault;
  ctx.globalAlpha = 0.32;
  for (const fault of model.faults)
    ctx.fillRect(xOf(fault.from), 0, Math.max(1.5, xOf(fault.to) - xOf(fault.from)), OVERVIEW_HEIGHT);
  ctx.globalAlpha = 1;
  drawAllRequests({...scene, ctx});
  ctx.fillStyle = colours.lost;
  for (const op of model.affected) ctx.fillRect(xOf(op.start) - 1, 0, 2, 6);
  ctx.fillStyle = colours.failed;
  for (const invalid of model.invalidOps) ctx.fillRect(xOf(invalid.at) - 1, 0, 2, OVERVIEW_HEIGHT);
  return canvas;
}

function drawAllRequests(scene) {
  const {ctx, model, ops, matches, geometry, colours} = scene;
  const size = Math.max(1, Math.floor(geometry.plotWidth / 2));
  const good = new Uint32Array(size);
  const bad = new Uint32Array(size);
  for (const i of model.requests) {
    if (!matches[i]) continue;
    const counts = ops.outcome[i] === OK ? good : bad;
    counts[Math.min(size - 1, Math.floor((ops.start[i] / model.end) * size))] += ops.weight[ops.outcome[i]];
  }
  const max = Math.max(...good.map((count, bin) => count + bad[bin]));
  const heightOf = (count) => (count ? Math.max(1, ((OVERVIEW_HEIGHT - 6) * count) / max) : 0);
  for (let bin = 0; bin < size; bin++) {
    const x = geometry.left + bin * 2;
    const y = OVERVIEW_HEIGHT - heightOf(good[bin]);
    ctx.fillStyle = colours.op;
    ctx.fillRect(x, y, 1.5, heightOf(good[bin]));
    ctx.fillStyle = colours.refused;
    ctx.fillRect(x, y - heightOf(bad[bin]), 1.5, heightOf(bad[bin]));
  }
}

function drawOverview(scene, background) {
  const {ctx, range, geometry, colours} = scene;
  const from = overviewX(scene, range.from);
  const to = overviewX(scene, range.to);
  ctx.reset();
  ctx.drawImage(background, 0, 0);
  ctx.scale(geometry.ratio, geometry.ratio);
  ctx.fillStyle = colours.card;
  ctx.globalAlpha = 0.65;
  ctx.fillRect(geometry.left, 0, from - geometry.left, OVERVIEW_HEIGHT);
  ctx.fillRect(to, 0, geometry.width - geometry.right - to, OVERVIEW_HEIGHT);
  ctx.globalAlpha = 1;
  ctx.strokeStyle = colours.soft;
  ctx.lineWidth = 1.5;
  ctx.strokeRect(Math.min(from, to - 3) + 0.75, 0.75, Math.max(3, to - from) - 1.5, OVERVIEW_HEIGHT - 1.5);
  drawRowLabel(scene, "whole run", 26);
}
