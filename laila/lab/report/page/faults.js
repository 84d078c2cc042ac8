// The table of faults and their proofs.
"use strict";

(function () {
  if (!data.faults.length) return;
  const traffic = (fault) =>
    fault.traffic?.length
      ? el(
          "small",
          {},
          `System traffic affected: ${fault.traffic.map((one) => `${one.count ? one.count.toLocaleString("en") : "none"} on ${one.link.join("-")}`).join(", ")}`,
        )
      : null;
  const row = (fault, index) =>
    el(
      "tr",
      {},
      el("td", {class: "number"}, `${formatSeconds(fault.from)} – ${formatSeconds(fault.to)}`),
      el("td", {}, el("b", {}, fault.spec), el("small", {}, fault.nodes.join(", "))),
      el(
        "td",
        {},
        fault.proof || "not proven: the run ended during this fault",
        traffic(fault),
        el(
          "small",
          {},
          fault.healing
            ? `Healed: ${fault.healing}`
            : fault.proof
              ? `Healing took ${(fault.healed - fault.to).toFixed(2)} s.`
              : "",
        ),
      ),
      el(
        "td",
        {},
        makeButton("show", {class: "plain", "aria-label": `show ${fault.label} in the timeline`}, () =>
          timeline.showFault(index),
        ),
      ),
    );
  $("faults").append(
    el("h2", {}, "Faults and their proofs"),
    el(
      "div",
      {class: "card list", tabindex: "0"},
      el(
        "table",
        {},
        el("thead", {}, el("tr", {}, ...["when", "fault", "proof", ""].map((text) => el("th", {}, text)))),
        el("tbody", {}, ...data.faults.map(row)),
      ),
    ),
  );
})();
