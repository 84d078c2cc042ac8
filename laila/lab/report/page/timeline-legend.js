// The timeline's legend, which lists only what the data has.
"use strict";

function legendOf(model) {
  const ops = model.ops;
  const key = (style, text) => el("span", {}, el("i", {style}), text);
  const some = (test) => model.lanes.some(test);
  return [
    some((lane) => lane.life.length) && key("background:var(--alive)", "node is up"),
    some((lane) => lane.life.some((span) => span.ended && span.ended !== "stopped")) &&
      key("border:1.5px dashed var(--gap);background:none", "node is down"),
    ops.n && key("background:var(--op)", "succeeded"),
    ops.n && key("background:var(--refused)", "refused"),
    ops.n && key("background:linear-gradient(90deg,var(--open),transparent)", "outcome unknown (a timeout or an error)"),
    ops.kinds.some((kind) => kind.category === "rule") && key("background:var(--soft);width:4px", "rule evaluated"),
    ...model.affectedGroups.map((group) => key("background:var(--lost)", group.noun)),
    model.roles.length && key("background:var(--role)", "node has the role"),
    model.faults.length &&
      key(
        "background:repeating-linear-gradient(135deg,var(--fault) 0 1.5px,transparent 1.5px 5px);border-top:2px solid var(--fault);border-radius:0;height:12px",
        "fault active (lighter: healing)",
      ),
    some((lane) => Object.values(lane.sees).some((spans) => spans.length)) &&
      key("background:var(--link);height:5px", "peer connected"),
    some((lane) => Object.values(lane.sees).some((spans) => spans.some((span) => span.ended === "lost"))) &&
      key("background:var(--gap);height:2px;vertical-align:4px", "peer lost"),
    some((lane) => lane.extra) && key("background:var(--extra)", "extra node"),
    model.invalidOps.length &&
      key("background:var(--failed);width:11px;height:11px;border-radius:6px", "invalid operation"),
  ].filter(Boolean);
}
