// The data of the run, its timeline, and the elements that several sections of the report use.
"use strict";

const data = JSON.parse(document.getElementById("data").textContent);
const result = data.result;
const campaign = result.summary.details.campaign ?? {};
const failures = campaign.failures ?? [];
const MARK = {ok: "✔", failed: "✘", illegal: "✘", error: "!", skipped: "–", unknown: "?"};
const shellWord = (text) => `'${text.replaceAll("'", "'\\''")}'`;
const timeline = createTimeline($("timeline"), {...data, steps: result.steps});
// Firefox's WebDriver sees only the window's properties, where this name would be the element with that id.
window.timeline = timeline;

function evidenceList(lines) {
  if (!lines.length) return null;
  return el("ul", {class: "evidence mono", tabindex: "0"}, ...lines.map((line) => el("li", {}, line.trimEnd())));
}

$("facts").textContent = [
  `laila lab, ${result.topology}`,
  result.nodes.length &&
    `${plural(result.nodes.length, "node")} as ${{docker: "containers", compose: "containers", ssh: "machines", kubernetes: "pods"}[result.driver] || "processes"}`,
  formatSeconds(result.seconds),
  data.when,
  result.nodes.length && `seed ${result.seed}`,
]
  .filter(Boolean)
  .join("  ·  ");

// The excerpts of several nodes' logs in one folded element; null if they are all empty.
function foldedLogs(logs) {
  const written = logs.filter((log) => log.lines.length);
  if (!written.length) return null;
  return el(
    "details",
    {},
    el("summary", {}, `what ${written.map((log) => log.node).join(", ")} logged`),
    ...written.map((log) => el("pre", {}, el("b", {}, log.node), "\n", log.lines.join("\n"))),
  );
}
