// Injecting and healing faults, and starting what has stopped.
"use strict";

// Every request has the token with which the page was opened.
const withToken = (path) => `${path}${location.search}`;

function actionButton(text, path, target) {
  return el("button", {type: "button", "data-path": path, "data-target": target}, text);
}

function showOutcome(level, text) {
  $("outcome").className = `notice ${level}`;
  $("outcome").textContent = text;
}

let isActing = false;

// It has no timeout: the proof of a fault may take as long as the system needs to notice it.
async function act(path, action, progress) {
  if (isActing) return;
  isActing = true;
  showOutcome("idle", progress);
  try {
    const answer = await ask(withToken(path), {method: "POST", body: JSON.stringify(action)});
    showOutcome("idle", answer.text);
  } catch (error) {
    showOutcome("bad", error instanceof Refusal ? error.message : "The page's server has ended; run `laila lab ui` again.");
  } finally {
    isActing = false;
  }
}

// The menus only write the fault into its field, where options can be added.
function composeFault() {
  const target = $("target").value;
  $("fault").value = target ? `${$("kind").value}@${target}` : $("kind").value;
  $("effect").textContent = $("kind").selectedOptions[0].title;
}

function offerFaults({kinds, targets}) {
  $("kind").replaceChildren(...kinds.map(({kind, breaks}) => el("option", {title: breaks}, kind)));
  $("target").replaceChildren(...targets.map((name) => el("option", {}, name)), el("option", {value: ""}, "any"));
  composeFault();
}

$("kind").addEventListener("change", composeFault);
$("target").addEventListener("change", composeFault);
$("inject").addEventListener("submit", (event) => {
  event.preventDefault();
  const target = $("fault").value.trim();
  const seconds = $("seconds").value === "" ? null : $("seconds").valueAsNumber;
  act("inject", {target, seconds}, `Injecting ${target}…`);
});
$("live").addEventListener("click", (event) => {
  const {path, target} = event.target.dataset;
  if (path) act(path, {target}, "Working…");
});
ask(withToken("faults.json"), {}).then(offerFaults, () => showOutcome("bad", "The faults could not be listed; reload."));
