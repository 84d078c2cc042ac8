// The details of the selection. They stick to the bottom of the window while the timeline is on the screen.
"use strict";

function createDetails(actions) {
  const text = el("div", {class: "picked", "aria-live": "polite", tabindex: "0"});
  const logs = el("div", {class: "logs"});
  const steps = el(
    "div",
    {class: "group"},
    makeButton("◀", {"aria-label": "previous operation", title: "previous operation (p)"}, actions.previous),
    makeButton("▶", {"aria-label": "next operation", title: "next operation (n)"}, actions.next),
  );
  const close = makeButton("✕", {"aria-label": "clear the selection", title: "clear (Esc)"}, actions.deselect);
  const element = el("div", {class: "details", hidden: ""}, text, el("div", {class: "tools"}, logs, steps, close));
  let shown = "";

  function render(model, description) {
    element.hidden = !description;
    if (!description) return;
    steps.hidden = !model.ops.n;
    const [title, ...lines] = description.lines.filter(Boolean);
    const logged = model.lanes.filter((lane) => lane.log && description.nodes.includes(lane.name));
    // Replacing equal text would clear what the user has marked in it, and take the focus from a link.
    const content = JSON.stringify([title, lines, logged.map((lane) => lane.log)]);
    if (content === shown) return;
    shown = content;
    text.replaceChildren(el("b", {}, title), ...lines.map((line) => "\n" + line));
    logs.replaceChildren(...logged.map((lane) => el("a", {href: lane.log}, `Log of ${lane.name}`)));
  }

  return {element, render};
}
