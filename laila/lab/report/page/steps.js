// The table of steps.
"use strict";

function describeStep(step, index) {
  if (data.finding.explained.includes(index)) return ["See above.", el("small", {}, step.explanation)];
  if (index === data.finding.step || data.finding.problems.includes(index)) return ["See above."];
  return [step.detail, evidenceList(step.evidence)];
}

// Without operations, as in a campaign, the steps tell what happened.
if (!data.ops.seen) $("faults").before($("all-steps"));
for (const [index, step] of result.steps.entries())
  $("steps").append(
    el(
      "tr",
      {},
      el("td", {class: "mark s-" + step.state, title: step.state}, MARK[step.state]),
      el("td", {class: "title"}, step.title),
      el("td", {class: "description"}, ...describeStep(step, index)),
      el("td", {class: "time"}, step.state === "skipped" ? "" : formatSeconds(step.seconds)),
    ),
  );
