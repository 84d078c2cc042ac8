// A mark for each lost write or otherwise affected operation, at every zoom level and whatever the filters are.
"use strict";

const MARK_ROW = 14;

function countAffected(list) {
  const sameNoun = list.every((op) => op.noun === list[0].noun);
  return plural(list.length, sameNoun ? list[0].noun : "affected operation");
}

function drawAffected(scene, lane, place) {
  const {ctx, range, colours, xOf} = scene;
  const shown = lane.affected.filter((op) => range.from <= op.start && op.start <= range.to);
  ctx.fillStyle = colours.lost;
  for (const x of new Set(shown.map((op) => Math.floor(xOf(op.start)))))
    ctx.fillRect(x - 1, place.marks, 3, MARK_ROW - 3);
}

function affectedAt(lane, t, near) {
  const found = lane.affected.filter((op) => Math.abs(op.start - t) <= near);
  if (!found.length) return null;
  const examples = found.slice(0, 3).map((op) => `${op.client}: ${op.op} at ${formatExact(op.start)}`);
  return {lines: [`${countAffected(found)} here`, ...examples]};
}
