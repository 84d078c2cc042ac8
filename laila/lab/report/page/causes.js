// The first invalid operation of each cause, and the steps that failed.
"use strict";

(function () {
  const [first, ...others] = data.causes.map(causeCard);
  if (first) $("causes").append(el("h2", {}, "First invalid operation"), first);
  if (others.length)
    $("causes").append(
      el("details", {class: "more"}, el("summary", {}, `${plural(others.length, "more cause")}`), ...others),
    );
  for (const step of result.steps.filter((step) => step.state === "failed" || step.state === "error"))
    $("problems").append(problemCard(step));

  function problemCard(step) {
    const list = el(
      "ul",
      {class: "mono"},
      ...step.evidence.map((line) => el("li", line.startsWith("  ") ? {class: "sub"} : {}, line.trim())),
    );
    return el(
      "div",
      {class: "card problem " + step.state},
      el("h3", {}, `${step.title}: ${step.state === "failed" ? "failed" : "could not be judged"}`),
      el("div", {}, step.detail),
      data.meaning[step.key] ? el("p", {class: "why-it-matters"}, data.meaning[step.key]) : null,
      step.evidence.length ? list : null,
    );
  }

  function causeCard(cause) {
    const at = timeScale(cause.rows),
      bad = cause.rows.find((row) => row.offender),
      list = el("ol", {class: "operations"});
    for (const row of cause.rows) {
      const open = row.to === null,
        from = at(row.from),
        to = open ? 100 : at(row.to),
        reading = /^\S+ (reads|lists|loads|gets)\b/.test(row.text);
      const bar = el("div", {
        class: `bar ${open ? "open" : row.outcome === "fail" ? "fail" : reading ? "reads" : ""}`,
        style: `left:${from}%;width:${Math.max(0.6, to - from)}%`,
      });
      const guide = bad ? el("div", {class: "guide", style: `left:${at(bad.from)}%`}) : null;
      list.append(
        el(
          "li",
          {class: row.offender ? "bad" : ""},
          el("span", {class: "description"}, row.text, row.offender ? "\u00a0✘" : ""),
          el("div", {class: "track"}, guide, bar),
          el(
            "span",
            {class: "time"},
            open ? `${row.from.toFixed(4)} s, no response` : `${row.from.toFixed(4)} – ${row.to.toFixed(4)} s`,
          ),
        ),
      );
    }
    const first = Math.min(...cause.rows.map((row) => row.from)),
      last = Math.max(...cause.rows.map((row) => row.to ?? row.from)),
      pad = Math.max(0.002, (last - first) * 0.25);
    const showButton = makeButton("Show in the timeline", {class: "plain"}, () =>
      timeline.show(first - pad, last + pad, true),
    );
    const facts = [
      ["Later", cause.evidence],
      ["Node", `${cause.node} answered client ${cause.client} at ${formatExact(cause.at)}`],
      ["Fault", cause.fault],
      [
        "Count",
        cause.count > 1
          ? `the first of ${plural(cause.count, "violation")}${cause.names > 1 ? ` on ${cause.names} keys` : ""}`
          : "",
      ],
      ["Log", cause.log_title, cause.log.length ? el("pre", {}, cause.log.join("\n")) : null],
    ].filter(([, text]) => text);
    return el(
      "div",
      {class: "card why"},
      el("h3", {}, cause.kind[0].toUpperCase() + cause.kind.slice(1), el("small", {}, cause.title)),
      el("p", {}, cause.text + "."),
      list,
      el(
        "p",
        {class: "when"},
        at.linear ? "In chronological order, drawn to scale. " : "In chronological order; distances are not to scale. ",
        showButton,
      ),
      el("dl", {}, ...facts.flatMap(([name, ...parts]) => [el("dt", {}, name), el("dd", {}, ...parts)])),
    );
  }

  // Maps times to positions in percent. If a linear scale would hide small gaps, it keeps only their order.
  function timeScale(rows) {
    const times = [...new Set(rows.flatMap((row) => (row.to === null ? [row.from] : [row.from, row.to])))].sort(
      (a, b) => a - b,
    );
    const gaps = times.slice(1).map((t, i) => t - times[i]),
      all = gaps.reduce((a, b) => a + b, 0),
      min = Math.min(...gaps);
    const linear = !gaps.length || min / all > 0.02,
      widths = gaps.map((gap) => (linear ? gap : 0.4 + Math.log10(1 + gap / min))),
      sum = widths.reduce((a, b) => a + b, 0) || 1;
    const place = new Map(),
      room = rows.some((row) => row.to === null) ? 86 : 96;
    let x = 2;
    times.forEach((t, i) => {
      place.set(t, x);
      x += (room * (widths[i] || 0)) / sum;
    });
    return Object.assign((t) => place.get(t), {linear});
  }
})();
