// Moves the view to an operation, a fault or an invalid operation.
//
// A step goes on from the selection if that is in the visible range, and otherwise from that range. Nothing else is
// remembered, so it does not matter how the user got there.
"use strict";

function visibleSelection({model, view}) {
  const {selection, range} = view;
  if (!selection) return null;
  const operation = selectedIndex(model, selection, "operation");
  const fault = selectedIndex(model, selection, "fault");
  const end = model.ops.until[operation] ?? model.faults[fault]?.healed ?? selection.at;
  return selection.at <= range.to && end >= range.from ? selection : null;
}

// The operation that a selection stands for, or -1.
function operationOf(model, selection) {
  const invalid = model.invalidOps[selectedIndex(model, selection, "invalid")];
  const offender = invalid?.cause?.rows.find((row) => row.offender);
  if (offender) return findOperation(model.ops, offender.client, offender.from);
  return selectedIndex(model, selection, "operation");
}

// The first index at which a step looks for an operation. `direction` is 1 or -1.
function firstCandidate(state, direction) {
  const {model, view} = state;
  const selection = visibleSelection(state);
  const current = operationOf(model, selection);
  if (current >= 0) return current + direction;
  if (direction > 0) return firstOperationFrom(model.ops, selection?.at ?? view.range.from);
  return firstOperationFrom(model.ops, selection?.at ?? view.range.to) - 1;
}

function stepToOperation(state, direction) {
  const {model, matches, view, scene} = state;
  const ops = model.ops;
  let i = firstCandidate(state, direction);
  while (matches[i] === 0) i += direction;
  if (i < 0 || i >= ops.n) return;
  view.select(selectionOf(model, "operation", i));
  const start = ops.start[i];
  if (!scene.bins && view.range.from <= start && start <= view.range.to) return;
  let span = view.span;
  if (scene.bins) span = spanWithBars(scene, start, Math.min(span, Math.max(0.02, (ops.until[i] - start) * 20)));
  view.show(start - span / 2, start + span / 2);
}

// Narrows a span around a time until its operations are drawn one by one.
function spanWithBars(scene, at, widest) {
  let span = widest;
  while (span > MIN_SPAN && !fewEnoughForBars({...scene, range: {from: at - span / 2, to: at + span / 2}})) span /= 2;
  return span;
}

// After the last fault comes the first.
function stepToFault(state) {
  if (state.model.faults.length) goToFault(state, nextFaultIndex(state) % state.model.faults.length);
}

function nextFaultIndex(state) {
  const {model, view} = state;
  const firstFrom = (time) => bisect(model.faults.length, (n) => model.faults[n].from, time);
  const selection = visibleSelection(state);
  const selected = selectedIndex(model, selection, "fault");
  if (selected >= 0) return selected + 1;
  if (selection) return firstFrom(selection.at);
  if (view.showsAll) return 0;
  const isAtFault = model.faults.some((fault) => fault.from <= view.middle && view.middle <= fault.healed);
  return firstFrom(isAtFault ? view.middle : view.range.from);
}

function goToFault({model, view}, index) {
  const fault = model.faults[index];
  view.select(selectionOf(model, "fault", index));
  showWithMargin(view, fault.from, fault.healed, 0.4);
}

function goToInvalid({model, view}, index) {
  const {at, cause} = model.invalidOps[index];
  const times = [at, ...(cause?.rows ?? []).flatMap((row) => [row.from, row.to ?? row.from])];
  view.select(selectionOf(model, "invalid", index));
  showWithMargin(view, Math.min(...times), Math.max(...times), 0.2);
}

function showWithMargin(view, from, to, share) {
  const margin = Math.max(0.003, (to - from) * share);
  view.show(from - margin, to + margin);
}
