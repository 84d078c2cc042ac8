// A lane for each role, with a row for each node that had it. Two primaries at once show as overlapping bars.
"use strict";

const ROLE_ROW = 16;

function layoutRoles(model, top, narrow) {
  const rows = [];
  let y = top + (model.roles.length ? 6 : 0);
  for (const role of model.roles) {
    if (narrow) y += ROLE_ROW;
    role.holders.forEach((holder, index) => {
      rows.push({...holder, role: role.name, first: index === 0, top: y});
      y += ROLE_ROW;
    });
    y += PAD;
  }
  return {rows, bottom: y};
}

function drawRoles(scene) {
  const {ctx, range, geometry, colours, xOf} = scene;
  for (const row of geometry.roles.rows) {
    // On a narrow screen few bars have room for their node's name.
    if (geometry.narrow) drawRowLabel(scene, row.node, row.top + 11);
    ctx.textAlign = "left";
    if (row.first) {
      ctx.fillStyle = colours.role;
      ctx.font = FONT(14, 650);
      if (geometry.narrow) ctx.fillText(row.role, 0, row.top - 4, geometry.width);
      else ctx.fillText(row.role, 0, row.top + 12, geometry.left - 8);
    }
    ctx.font = FONT(11, 600);
    for (const span of row.spans.filter((one) => one.to >= range.from && one.from <= range.to)) {
      const x = xOf(Math.max(span.from, range.from));
      const width = Math.max(2, xOf(Math.min(span.to, range.to)) - x);
      const label = [`${row.node} is ${row.role}`, row.node].find((text) => ctx.measureText(text).width + 8 < width);
      ctx.fillStyle = colours.role;
      ctx.fillRect(x, row.top, width, ROLE_ROW - 2);
      ctx.fillStyle = colours.card;
      if (label) ctx.fillText(label, x + 4, row.top + 11);
    }
  }
}

function roleAt(scene, t, y, near) {
  const {geometry} = scene;
  const row = geometry.roles.rows.find((one) => one.top <= y && y < one.top + ROLE_ROW);
  const span = row?.spans.find((one) => one.from - near <= t && t <= one.to + near);
  if (!span) return null;
  return {
    lines: [
      `${row.node} was ${row.role} from about ${formatSeconds(span.from)} to ${formatSeconds(span.to)}`,
      span.ended,
    ],
  };
}
