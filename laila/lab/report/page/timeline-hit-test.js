// Finds what is drawn at a place: `lines` that describe it, its `node`, and a `selection` if it has an identity.
"use strict";

function hitTest(scene, t, y) {
  const {model, range, geometry} = scene;
  const near = ((range.to - range.from) / geometry.plotWidth) * 4;
  if (y < geometry.head && y > AXIS - 2) {
    const step = model.steps.find((one) => one.began <= t && t <= one.began + one.seconds);
    return step && {lines: [`${step.title}: ${step.state}`, step.detail, formatSeconds(step.seconds)]};
  }
  if (y < geometry.roles.bottom - 4) return roleAt(scene, t, y, near);
  if (y >= geometry.charts.top) return chartsAt(scene, t);
  const number = geometry.places.findIndex((place) => y >= place.heading - 4 && y <= place.bottom + 4);
  if (number < 0) return null;
  const found = hitTestLane(scene, number, t, y, near);
  return found && {...found, node: model.lanes[number].name};
}

function hitTestLane(scene, number, t, y, near) {
  const {model, geometry} = scene;
  const lane = model.lanes[number];
  const place = geometry.places[number];
  const invalid = model.invalidOps.findIndex((one) => one.node === lane.name && Math.abs(one.at - t) < near * 2.5);
  if (invalid >= 0 && y < place.work)
    return {lines: describeInvalid(model.invalidOps[invalid]), selection: selectionOf(model, "invalid", invalid)};
  if (y >= place.marks && y < place.work) {
    const found = affectedAt(lane, t, near);
    if (found) return found;
  }
  if (y >= place.work && y < place.work + place.height) {
    const found = scene.bins ? columnAt(scene, number, t) : operationAt(scene, number, t, y, near);
    if (found) return found;
  }
  if (y >= place.peersTop && y < place.peersTop + place.seen.length * PEER_ROW) return peerAt(lane, place, t, y);
  const faults = lane.faults.filter((one) => one.from - near <= t && t <= one.healed + near);
  if (!faults.length) return uptimeAt(lane, t);
  const lines = faults.flatMap(describeFault);
  if (faults.length > 1) return {lines};
  return {lines, selection: selectionOf(model, "fault", model.faults.indexOf(faults[0]))};
}

function operationAt(scene, number, t, y, near) {
  const {model, ops, matches, geometry} = scene;
  const lane = model.lanes[number];
  const place = geometry.places[number];
  const row = lane.rows[Math.min(lane.rows.length - 1, Math.floor((y - place.work) / place.row))];
  let best = -1;
  let min = near;
  for (let index = firstAfter(ops, row.list, t + near) - 1; index >= 0; index--) {
    const i = row.list[index];
    const off = Math.max(0, ops.start[i] - t, t - ops.until[i]);
    if (matches[i] && off < min) {
      best = i;
      min = off;
      if (!off) break;
    }
    if (ops.start[i] < t - lane.longest - near) break;
  }
  if (best < 0) return null;
  return {lines: describeOperation(model, best), selection: selectionOf(model, "operation", best)};
}

function columnAt(scene, number, t) {
  const {lanes, bins} = scene;
  const lane = lanes[number];
  const bin = Math.floor(t / bins.width) - bins.begin;
  const [ok, refused, open] = bins.counts[number].map((own) => own[bin] || 0);
  if (!ok && !refused && !open) return null;
  const during = lane.faults.filter((one) => one.from <= t && t <= one.healed).map((one) => one.label);
  const from = (bins.begin + bin) * bins.width;
  return {
    lines: [
      `${lane.name}, ${formatTick(scene, from, bins.width)} to ${formatTick(scene, from + bins.width, bins.width)}`,
      `${ok} succeeded${refused ? `, ${refused} refused` : ""}${open ? `, ${open} without a response` : ""}`,
      during.length ? `during ${during.join(", ")}` : "",
    ],
  };
}

function peerAt(lane, place, t, y) {
  const [peer, spans] = place.seen[Math.floor((y - place.peersTop) / PEER_ROW)];
  const span = spans.find((one) => one.from <= t && t <= one.to);
  return {
    lines: [
      span
        ? `${lane.name} saw ${span.peers ? span.peers.join(", ") : peer} from ${formatSeconds(span.from)} to ${formatSeconds(span.to)}`
        : `${lane.name} did not see ${peer} at ${formatSeconds(t)}`,
    ],
  };
}

function uptimeAt(lane, t) {
  const span = lane.life.find((one) => one.from <= t && t <= one.to);
  if (span)
    return {
      lines: [
        `${lane.name} ran from ${formatSeconds(span.from)} to ${formatSeconds(span.to)}${span.ended ? ", " + span.ended : ""}`,
      ],
    };
  const last = lane.life.filter((one) => one.to < t).pop();
  return last
    ? {lines: [`${lane.name} was down at ${formatSeconds(t)}: ${last.ended} at ${formatSeconds(last.to)}`]}
    : null;
}
