// The row of filters above the timeline.
"use strict";

const OUTCOME_BUTTONS = {
  ok: {title: "succeeded", style: "--colour:var(--op)"},
  refused: {title: "did not take effect", style: "--colour:var(--refused)"},
  unknown: {title: "may or may not have taken effect", style: "--colour:var(--open)"},
};

// `onEnter` is called when the user presses Enter in the search field.
function createFilterRow(view, onEnter) {
  // Without `autocomplete`, Back would put a browser's own memory into these controls.
  const attributes = (name) => ({name, "aria-label": name, autocomplete: "off"});
  const menus = Object.keys(FILTER_FIELDS).map((name) => el("select", attributes(name)));
  const search = el("input", {...attributes("search"), type: "search", placeholder: "search values, errors"});
  const buttons = OUTCOMES.map((outcome) => makeButton(outcome, OUTCOME_BUTTONS[outcome], () => toggle(outcome)));
  const count = el("output", {class: "count"});
  const element = el(
    "div",
    {class: "tools filters", role: "group", "aria-label": "filter operations"},
    ...menus,
    el("div", {class: "group outcomes"}, ...buttons),
    search,
    count,
  );
  for (const menu of menus) menu.addEventListener("change", () => view.filter({[menu.name]: menu.value}));
  search.addEventListener("input", () => view.filter({search: search.value}));
  search.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && !event.isComposing) onEnter();
  });

  const hiddenOutcomes = () => new Set(view.filters.hide.split(",").filter(Boolean));

  function toggle(outcome) {
    view.filter({hide: [...hiddenOutcomes().symmetricDifference(new Set([outcome]))].join(",")});
  }

  function render(ops, matches) {
    element.hidden = !ops.n;
    for (const menu of menus) fillMenu(menu, ops.kinds.map(FILTER_FIELDS[menu.name]), view.filters[menu.name]);
    OUTCOMES.forEach((outcome, n) => buttons[n].setAttribute("aria-pressed", !hiddenOutcomes().has(outcome)));
    if (search.value !== view.filters.search) search.value = view.filters.search;
    count.textContent = describeCount(ops, matches, view.filters.search);
  }

  return {element, render};
}

// A choice from the URL is listed even if no operation has it, so that the menu always shows what is applied.
function fillMenu(menu, present, chosen) {
  const values = ["", ...[...new Set([...present, chosen])].filter(Boolean).sort(naturalOrder)];
  const listed = Array.from(menu.options, (option) => option.value);
  if (values.length !== listed.length || values.some((value, n) => value !== listed[n]))
    menu.replaceChildren(...values.map((value) => el("option", {value}, value || `all ${menu.name}s`)));
  menu.value = chosen;
  menu.hidden = values.length < 3 && !chosen;
}

function describeCount(ops, matches, search) {
  const count = matches.reduce((sum, match) => sum + match, 0);
  let text = plural(ops.n, "operation");
  if (count < ops.n) text = `${count.toLocaleString("en")} of ${text}`;
  if (ops.n < ops.seen) text += ` (a 1-in-${Math.max(...ops.weight)} sample of ${ops.seen.toLocaleString("en")})`;
  const cut = search && Object.values(ops.originals).find((pieces) => pieces.length > 1);
  if (cut) text += `; of long texts, only the first and last ${plural([...cut[0]].length, "character")} were searched`;
  return text;
}
