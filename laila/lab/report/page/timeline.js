// The timeline of a run, as a component for any page of the lab.
//
//   const timeline = createTimeline(element, data);
//   timeline.update(newerData);
//
// `data` comes from `timeline_data` in Python, and may also have the report's `steps`, `causes` and `affected`. An
// update keeps the view, and shows the whole run again if the whole run was shown. A page needs base.css, timeline.css,
// dom.js and every timeline-*.js. It can have one timeline, because that takes the keys and the URL's fragment.
//
// Everything flows one way. Controls change the `TimelineView`. The view and the model, which is built from the data,
// give a scene. The picture and all controls are then drawn from that.
"use strict";

function createTimeline(root, data) {
  const view = new TimelineView();
  const state = {view, model: null, matches: null, geometry: null, theme: null, scene: null};
  const actions = {
    next: revealing(() => stepToOperation(state, 1)),
    previous: revealing(() => stepToOperation(state, -1)),
    nextFault: revealing(() => stepToFault(state)),
    showFault: revealing((index) => goToFault(state, index)),
    showInvalid: revealing((index) => goToInvalid(state, index)),
    pick: revealing(pick),
    deselect: () => view.select(null),
    showAll: () => view.showAll(),
    zoomIn: () => view.zoom(0.5),
    zoomOut: () => view.zoom(2),
  };

  const canvas = el("canvas", {class: "plot", tabindex: "0", role: "application", "aria-roledescription": "timeline"});
  const stage = el("div", {class: "stage"}, canvas, ...attachPointer(canvas, state, actions));
  const filterRow = createFilterRow(view, () => {
    canvas.focus({preventScroll: true});
    actions.next();
  });
  const rangeRow = createRangeRow(view, actions);
  const overview = createOverview(view);
  const details = createDetails(actions);
  const hint = el("div", {class: "hint"});
  const legend = el("div", {class: "legend"});
  const parts = [filterRow.element, rangeRow.element, hint, overview.element, stage, legend, details.element];
  root.replaceChildren(el("div", {class: "card timeline"}, ...parts));
  canvas.ariaDescribedByElements = [hint];

  let frame = 0;
  let appliedFilters = null;

  function update(newData) {
    state.model = buildModel(newData);
    view.end = state.model.end;
    appliedFilters = null;
    hint.replaceChildren(...hintOf(state.model));
    legend.replaceChildren(...legendOf(state.model));
    layOut();
  }

  function layOut() {
    state.theme = readTheme(root);
    state.geometry = layoutTimeline(state.model, Math.max(1, stage.clientWidth));
    resizeCanvas(canvas, state.geometry, state.geometry.height);
    render();
  }

  function render() {
    const model = state.model;
    cancelAnimationFrame(frame);
    frame = 0;
    if (appliedFilters !== view.filters) {
      appliedFilters = view.filters;
      state.matches = matchOperations(model.ops, view.filters);
      filterRow.render(model.ops, state.matches);
    }
    state.scene = makeScene(canvas.getContext("2d"), state);
    drawScene(state.scene);
    canvas.setAttribute("aria-label", describeScene(state.scene));
    overview.render(state.scene);
    rangeRow.render(model);
    details.render(model, describeSelection(state.scene, view.selection));
  }

  function pick(selection) {
    if (selection.kind === "invalid") goToInvalid(state, selectedIndex(state.model, selection, "invalid"));
    else view.select(selection);
  }

  // Makes an action start from what the user has chosen last, and end with its selection on the screen.
  function revealing(action) {
    return (argument) => {
      if (frame) render();
      action(argument);
      render();
      const selected = describeSelection(state.scene, view.selection);
      if (selected) scrollIntoWindow(canvas.getBoundingClientRect().top + selected.y, details.element.offsetHeight);
    };
  }

  keepViewInUrl(view);
  update(data);
  attachKeys(root, canvas, view, actions);
  view.addEventListener("change", () => {
    frame ||= requestAnimationFrame(render);
  });
  new ResizeObserver(() => {
    if (stage.clientWidth !== state.geometry.width) requestAnimationFrame(layOut);
  }).observe(stage);
  for (const query of ["(prefers-color-scheme: dark)", "print"]) matchMedia(query).addEventListener("change", layOut);
  for (const type of ["beforeprint", "afterprint"]) addEventListener(type, layOut);

  return {
    view,
    update,
    // What was drawn last.
    get scene() {
      return state.scene;
    },
    showAround(from, to) {
      root.scrollIntoView();
      showWithMargin(view, from, to, 0.25);
    },
    showFault(index) {
      root.scrollIntoView();
      actions.showFault(index);
    },
    showCause(cause) {
      root.scrollIntoView();
      actions.showInvalid(state.model.invalidOps.findIndex((invalid) => invalid.cause === cause));
    },
  };
}

function describeScene({lanes, range, bins}) {
  const content = bins ? "histogram of operations" : "individual operations";
  return `${plural(lanes.length, "node")} from ${formatSeconds(range.from)} to ${formatSeconds(range.to)}, ${content}`;
}

// Scrolls a height of the window to the middle of what the details leave free, unless it is in that part already.
function scrollIntoWindow(y, coveredBelow) {
  const free = innerHeight - coveredBelow;
  if (y < BAR || y > free - BAR) scrollBy(0, y - free / 2);
}
