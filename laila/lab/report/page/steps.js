// The table of steps.
"use strict";

for (const step of result.steps)
  $("steps").append(
    el(
      "tr",
      {},
      el("td", {class: "mark s-" + step.state, title: step.state}, MARK[step.state]),
      el("td", {class: "title"}, step.title),
      el("td", {class: "description"}, step.detail),
      el("td", {class: "time"}, step.state === "skipped" ? "" : formatSeconds(step.seconds)),
    ),
  );
