// What happened in a persistent lab that has been removed.
"use strict";

const data = JSON.parse($("data").textContent);
const timeline = createTimeline($("timeline"), data);
const restarts = data.events.filter((event) => event.is_restart);
const changes = data.events.filter((event) => event.is_restart || "is_ready" in event || ["exit", "kill"].includes(event.what));
const eventLines = (events) => events.map((event) => `${formatSeconds(event.t).padStart(11)}  ${event.text}`).join("\n");

document.title = `${data.topology} · laila lab`;
$("name").textContent = `What happened in the lab ${data.topology}`;
$("sentence").textContent =
  `${plural(data.faults.length, "fault")} and ${plural(restarts.length, "restart")} in ${formatSeconds(data.end)}. ` +
  "Nothing was checked, so there is no verdict.";
$("facts").textContent = [data.run_id, `${data.driver} driver`, data.when].join("  ·  ");
$("restarts").textContent = eventLines(changes) || "None.";
$("events").textContent = eventLines(data.events);
for (const file of data.logs) {
  $("files").append(el("a", {href: file.split("/").map(encodeURIComponent).join("/")}, file));
}
