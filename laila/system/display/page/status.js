// The parts of the pages that show something as it is now: asking again and again, and redrawing in place.
"use strict";

const REQUEST_TIMEOUT = 8000;
const STALE_AFTER = 4000;
const UNKNOWN = "–";

// An answer that the server has refused, with its own explanation.
class Refusal extends Error {}

async function ask(url, options = {signal: AbortSignal.timeout(REQUEST_TIMEOUT)}) {
  const response = await fetch(url, {cache: "no-store", ...options});
  if (response.ok) return response.json();
  const isJson = response.headers.get("Content-Type") === "application/json";
  throw new Refusal(isJson ? (await response.json()).error : await response.text());
}

// Asks for a URL for as long as the page is open. `onFailure` gets a `Refusal`, or the browser's error.
async function poll(url, interval, onAnswer, onFailure) {
  try {
    await ask(url).then(onAnswer, onFailure);
  } finally {
    setTimeout(() => poll(url, interval, onAnswer, onFailure), interval);
  }
}

// Polls the main document of a page, and says in #fresh and #stale how old it is. `draw` gets null once it is stale.
function follow(url, draw, excuses) {
  let answeredAt = Date.now();
  let hasAnswered = false;
  let excuse = "";

  function showAge() {
    const age = Date.now() - answeredAt;
    const isStale = excuse !== "" || age > STALE_AFTER;
    document.body.classList.toggle("stale", isStale);
    if (hasAnswered) patch($("fresh"), [isStale ? `updated ${formatSpan(age / 1000)} ago` : "live"]);
    const remains = hasAnswered ? " The page shows its last state." : "";
    patch($("stale"), isStale ? [(excuse || excuses.silent) + remains] : []);
    if (isStale) draw(null);
  }

  function onAnswer(answer) {
    answeredAt = Date.now();
    hasAnswered = true;
    excuse = "";
    draw(answer);
    showAge();
  }

  // Each browser has its own words for a failed request, and none of them helps.
  function onFailure(error) {
    if (error instanceof Refusal) excuse = error.message;
    else if (error.name === "TimeoutError") excuse = excuses.silent;
    else excuse = excuses.gone;
    showAge();
  }

  setInterval(showAge, 500);
  poll(url, 1000, onAnswer, onFailure);
}

// Gives an element these children by changing only what differs, so that selections, focus and scrolling survive.
// An element with `data-key` is matched by that, and any other node by its place.
function patch(parent, children) {
  const wanted = children.map((child) => (typeof child === "string" ? new Text(child) : child));
  const keyOf = (node) => node.dataset?.key;
  const keys = new Set(wanted.map(keyOf));
  for (const old of [...parent.childNodes]) {
    if (!keys.has(keyOf(old))) old.remove();
  }
  let old = parent.firstChild;
  for (const node of wanted) {
    if (old?.nodeName === node.nodeName && keyOf(old) === keyOf(node)) {
      patchNode(old, node);
      old = old.nextSibling;
    } else {
      parent.insertBefore(node, old);
    }
  }
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function patchNode(old, node) {
  if (old instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const {name, value} of node.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, [...node.childNodes]);
}

function formatSpan(seconds) {
  if (seconds < 90) return `${Math.max(0, Math.floor(seconds))} s`;
  if (seconds < 5400) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 172800) return `${(seconds / 3600).toFixed(1)} h`;
  return `${(seconds / 86400).toFixed(1)} d`;
}

const formatCount = (count) => count?.toLocaleString("en") ?? UNKNOWN;
const note = (text) => (text ? el("small", {}, text) : null);

// `level` is good, warn, bad or idle.
function withDot(level, text, kind = "state") {
  return el("span", {class: kind}, el("i", {class: `dot ${level}`}), el("span", {}, text));
}

// A table, whose rows become cards on a narrow screen. Each column is its title, a function from an item to the
// content of its cell, and optionally a class.
function rows(items, keyOf, columns, whenEmpty = "") {
  if (!items.length) return el("p", {class: "none"}, whenEmpty);
  const titles = columns.map(([title, , kind = ""]) => el("th", {class: kind}, title));
  const row = (item) => {
    const cells = columns.map(([title, content, kind = ""]) =>
      el("td", {class: kind, "data-title": title}, ...[content(item)].flat()),
    );
    return el("tr", {"data-key": keyOf(item)}, ...cells);
  };
  return el("table", {}, el("thead", {}, el("tr", {}, ...titles)), el("tbody", {}, ...items.map(row)));
}
