// The matrix of the peers that each node listed.
"use strict";

(function () {
  const nodes = data.lanes.filter((lane) => !lane.extra && !lane.application && result.nodes.includes(lane.name));
  if (
    !nodes.some((lane) => Object.values(lane.sees).some((spans) => spans.length)) &&
    !result.steps.some((step) => step.key === "links")
  )
    return;
  const table = el(
    "table",
    {class: "matrix"},
    el("tr", {}, el("th", {}, "sees →"), ...nodes.map((lane) => el("th", {}, lane.name))),
  );
  for (const lane of nodes) {
    const row = el("tr", {}, el("th", {}, lane.name));
    for (const peer of nodes) {
      if (peer === lane) {
        row.append(el("td", {class: "self"}));
        continue;
      }
      const spans = lane.sees[peer.name] || [];
      const last = spans[spans.length - 1];
      if (!last) {
        row.append(el("td", {class: "bad"}, el("b", {}, "never")));
        continue;
      }
      const good = last.ended !== "lost";
      const parts = spans
        .flatMap((span, index) => [
          (index ? "reconnected " : "connected ") + formatSeconds(span.from),
          span.ended === "lost"
            ? "lost " + formatSeconds(span.to)
            : span.ended === "died"
              ? "went down " + formatSeconds(span.to)
              : null,
        ])
        .filter(Boolean);
      const text =
        parts.length > 6
          ? [...parts.slice(0, 3), `${plural(parts.length - 5, "more change")}`, ...parts.slice(-2)]
          : parts;
      row.append(
        el(
          "td",
          {class: good ? "good" : "bad"},
          el("b", {}, good ? "connected" : "lost"),
          el("small", {}, text.join(" · ")),
        ),
      );
    }
    table.append(row);
  }
  $("links").append(el("h2", {}, "Peers listed by each node"), el("div", {class: "card scroll", tabindex: "0"}, table));
})();
