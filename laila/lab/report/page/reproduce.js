// The command that reproduces the run, its files, its environment and its events.
"use strict";

(function () {
  const remark = result.nodes.length ? "\n# the seed reproduces the operations, but not their interleaving" : "";
  $("command").textContent = result.command + remark;
  const copy = makeButton("Copy", {"aria-label": "copy the command"}, async () => {
    let done = true;
    try {
      await navigator.clipboard.writeText(result.command);
    } catch {
      getSelection().selectAllChildren($("command"));
      done = document.execCommand("copy");
    }
    copy.textContent = done ? "Copied" : "Press Ctrl+C";
    setTimeout(() => {
      copy.textContent = "Copy";
    }, 2000);
  });
  document.querySelector(".command").append(copy);
  for (const file of data.files)
    $("files").append(el("a", {href: file.split("/").map(encodeURIComponent).join("/")}, file));
  $("environment").textContent = JSON.stringify(data.environment, null, 2);
  $("events").textContent = data.events
    .map((event) => `${formatSeconds(event.t).padStart(9)}  ${event.what.padEnd(8)} ${event.text}`)
    .join("\n");
})();
