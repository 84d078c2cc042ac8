// The timeline's keys, the buttons that do the same, and the hint that lists them.
"use strict";

function attachKeys(root, canvas, view, actions) {
  const pan = (event, direction) => view.pan(direction * view.span * (event.shiftKey ? 0.5 : 0.1));
  const anywhere = {
    n: actions.next,
    p: actions.previous,
    f: actions.nextFault,
    0: actions.showAll,
    "+": actions.zoomIn,
    "=": actions.zoomIn,
    "-": actions.zoomOut,
    Escape: actions.deselect,
  };
  const arrows = {ArrowLeft: (event) => pan(event, -1), ArrowRight: (event) => pan(event, 1)};

  // Letters work wherever the focus is, unless the user is typing. Other keys stay with the elements that use them.
  function keysAt(target) {
    if (target === canvas) return {...anywhere, ...arrows, Home: actions.showAll};
    if (target.isContentEditable || target.matches("input, textarea")) return {};
    if (target.closest("select")) return root.contains(target) ? {...anywhere, Escape: null} : {};
    if (target === document.body || root.contains(target)) return {...anywhere, ...arrows};
    return anywhere;
  }

  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || !root.checkVisibility()) return;
    const action = keysAt(event.target)[event.key];
    if (!action) return;
    // In a menu, the letter would also choose the entry that begins with it.
    if (event.key !== "Escape") event.preventDefault();
    action(event);
  });
}

function createRangeRow(view, actions) {
  const button = (text, name, key, action) => makeButton(text, {"aria-label": name, title: `${name} (${key})`}, action);
  const zoomOut = button("−", "zoom out", "−", actions.zoomOut);
  const zoomIn = button("+", "zoom in", "+", actions.zoomIn);
  const earlier = button("◀", "earlier", "←", () => view.pan(-view.span / 4));
  const later = button("▶", "later", "→", () => view.pan(view.span / 4));
  const all = makeButton("All", {title: "the whole run (0)"}, actions.showAll);
  const firstInvalid = makeButton("First invalid operation", {class: "first-invalid"}, () => actions.showInvalid(0));
  const nextFault = makeButton("Next fault", {class: "next-fault", title: "the next fault (f)"}, actions.nextFault);
  const span = el("output", {class: "span"});
  const element = el(
    "div",
    {class: "tools zoom", role: "group", "aria-label": "time range"},
    el("div", {class: "group"}, zoomOut, zoomIn, earlier, later, all),
    firstInvalid,
    nextFault,
    span,
  );

  function render(model) {
    // A button that is `disabled` while it has the focus would swallow all keys in Firefox.
    for (const one of [zoomOut, earlier, later, all]) one.setAttribute("aria-disabled", view.showsAll);
    firstInvalid.hidden = !model.invalidOps.length;
    nextFault.hidden = !model.faults.length;
    // Screen readers announce an output, which must not happen each time that the run grows.
    span.setAttribute("aria-live", view.showsAll ? "off" : "polite");
    span.textContent = describeRange(view);
  }

  return {element, render};
}

function describeRange({range, span, showsAll}) {
  if (showsAll) return `all ${formatSeconds(span)}`;
  if (span < 0.1) return `${(span * 1000).toFixed(span < 0.01 ? 2 : 1)} ms from ${formatExact(range.from)}`;
  return `${formatSeconds(span)} from ${range.from.toFixed(2)} s`;
}

function hintOf(model) {
  const entry = (keys, meaning) => el("span", {}, ...keys.map((key) => el("kbd", {}, key)), meaning);
  const keys = el(
    "div",
    {class: "for-keyboard"},
    model.ops.n ? entry(["n", "p"], "next, previous operation") : null,
    model.faults.length ? entry(["f"], "next fault") : null,
    entry(["0"], "whole run"),
    entry(["+", "−"], "zoom"),
    entry(["←", "→"], "pan"),
    el("span", {}, "Drag or Ctrl+wheel zooms, and a click selects."),
  );
  return [keys, el("div", {class: "for-touch"}, "Drag to pan, pinch to zoom, tap for details.")];
}
