// Keeps the view in the URL's fragment, so that Back, a reload and a copied link all show the same thing:
//
//   #from=4.2&to=4.9&key=register-1&hide=ok&selected=operation_4.31022_0
//
// Other parameters in the fragment belong to the page, and are left alone.
"use strict";

// Browsers refuse more than about ten changes of the URL a second, and a drag changes the view in every frame.
const URL_INTERVAL_MS = 200;

const readFragment = () => new URLSearchParams(location.hash.slice(1));

function stateFromFragment(fragment) {
  const from = Number.parseFloat(fragment.get("from"));
  const to = Number.parseFloat(fragment.get("to"));
  const [kind, at, nth] = (fragment.get("selected") ?? "").split("_");
  const selection = {kind, at: Number(at), nth: Number(nth)};
  const isSelection = SELECTION_KINDS.includes(kind) && Number.isFinite(selection.at + selection.nth);
  return {
    zoom: Number.isFinite(to - from) && from < to ? {from, to} : null,
    filters: Object.fromEntries(Object.keys(NO_FILTERS).map((name) => [name, fragment.get(name) ?? ""])),
    selection: isSelection ? selection : null,
  };
}

function writeFragment({zoom, filters, selection}) {
  const fragment = readFragment();
  const values = {
    from: zoom?.from.toFixed(6),
    to: zoom?.to.toFixed(6),
    ...filters,
    selected: selection && `${selection.kind}_${selection.at}_${selection.nth}`,
  };
  for (const [name, value] of Object.entries(values)) {
    if (value) fragment.set(name, value);
    else fragment.delete(name);
  }
  const url = new URL(location.href);
  url.hash = fragment.toString();
  if (url.href !== location.href) history.replaceState(history.state, "", url);
}

function keepViewInUrl(view) {
  let timer = null;
  const load = () => view.change(stateFromFragment(readFragment()));
  const save = () => {
    if (timer === null) return;
    clearTimeout(timer);
    timer = null;
    writeFragment(view.state);
  };
  load();
  view.addEventListener("change", () => {
    timer ??= setTimeout(save, URL_INTERVAL_MS);
  });
  addEventListener("hashchange", load);
  // A link may leave the page before the timer fires.
  addEventListener("click", (event) => {
    if (event.target.closest("a")) save();
  });
}
