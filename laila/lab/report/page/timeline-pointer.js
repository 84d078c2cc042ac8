// The mouse, the wheel and touch on the timeline's picture, and its tooltip.
"use strict";

const DRAG_THRESHOLD = 4;
const PIXELS_PER_WHEEL_LINE = 30;

// Returns the elements that must be placed over the canvas.
function attachPointer(canvas, state, actions) {
  const view = state.view;
  const tooltip = el("div", {class: "tip", hidden: ""});
  const band = el("div", {class: "band", hidden: ""});
  const pointers = new Map();
  let drag = null;

  const timeAt = (x) => state.scene.timeAt(x);
  const seconds = (pixels) => (pixels / state.geometry.plotWidth) * view.span;

  function positionOf(event) {
    const box = canvas.getBoundingClientRect();
    return [event.clientX - box.left, event.clientY - box.top];
  }

  function hover(x, y) {
    const found = hitTest(state.scene, timeAt(x), y);
    tooltip.hidden = !found;
    if (!found) return;
    tooltip.textContent = found.lines.filter(Boolean).join("\n");
    tooltip.style.left = Math.max(0, Math.min(x + 12, state.geometry.width - tooltip.offsetWidth)) + "px";
    tooltip.style.top = y + 18 + "px";
  }

  function pick(x, y) {
    const found = hitTest(state.scene, timeAt(x), y);
    if (found) actions.pick(found.selection ?? {kind: "spot", at: timeAt(x), nth: Math.round(y)});
    else actions.deselect();
  }

  function pinch(id, x) {
    const [, other] = [...pointers].find(([one]) => one !== id);
    const before = Math.abs(pointers.get(id) - other);
    const after = Math.abs(x - other);
    drag.far = true;
    if (before > 8 && after > 8) view.zoom(before / after, timeAt((x + other) / 2));
  }

  function dragTo(id, x) {
    if (Math.abs(x - drag.x) > DRAG_THRESHOLD) drag.far = true;
    if (!drag.far) return;
    if (drag.pans) {
      view.pan(seconds(pointers.get(id) - x));
      return;
    }
    const to = Math.max(0, Math.min(x, state.geometry.width));
    band.hidden = false;
    band.style.left = Math.min(drag.x, to) + "px";
    band.style.width = Math.abs(to - drag.x) + "px";
  }

  function release(event) {
    if (!pointers.delete(event.pointerId)) return;
    const [x, y] = positionOf(event);
    const {far, pans, x: from} = drag;
    if (!pointers.size) drag = null;
    band.hidden = true;
    if (event.type === "pointercancel") return;
    if (!far) pick(x, y);
    else if (!pans) view.show(timeAt(Math.min(from, x)), timeAt(Math.max(from, x)));
  }

  // The plain wheel belongs to the page, wherever the focus is.
  function turnWheel(event) {
    const unit = event.deltaMode === WheelEvent.DOM_DELTA_LINE ? PIXELS_PER_WHEEL_LINE : 1;
    const sideways = Math.abs(event.deltaX) > Math.abs(event.deltaY) || event.shiftKey;
    if (sideways) view.pan(seconds((event.deltaX || event.deltaY) * unit));
    else if (event.ctrlKey || event.metaKey)
      view.zoom(Math.exp(event.deltaY * unit * 0.002), timeAt(positionOf(event)[0]));
    else return;
    event.preventDefault();
  }

  function hideTooltip() {
    tooltip.hidden = true;
  }

  canvas.addEventListener("pointerdown", (event) => {
    if (event.button > 1) return;
    const [x] = positionOf(event);
    pointers.set(event.pointerId, x);
    canvas.setPointerCapture(event.pointerId);
    drag = {x, pans: event.pointerType === "touch" || event.shiftKey || event.button === 1, far: false};
    hideTooltip();
    if (event.button === 1) event.preventDefault();
  });
  canvas.addEventListener("pointermove", (event) => {
    const [x, y] = positionOf(event);
    if (!pointers.has(event.pointerId)) {
      hover(x, y);
      return;
    }
    if (pointers.size === 2) pinch(event.pointerId, x);
    else dragTo(event.pointerId, x);
    pointers.set(event.pointerId, x);
  });
  canvas.addEventListener("pointerup", release);
  canvas.addEventListener("pointercancel", release);
  canvas.addEventListener("pointerleave", hideTooltip);
  canvas.addEventListener("dblclick", (event) => view.zoom(0.25, timeAt(positionOf(event)[0])));
  canvas.addEventListener("wheel", turnWheel, {passive: false});
  view.addEventListener("change", hideTooltip);
  return [band, tooltip];
}
