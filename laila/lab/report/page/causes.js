// The evidence for the finding in the header, the other causes, and the other steps that failed.
"use strict";

(function () {
  const [first, ...others] = data.causes;
  const leading = result.steps[data.finding.step];
  if (leading && (leading.explanation || leading.evidence.length)) $("finding").append(problemCard(leading));
  if (first) {
    const heading = data.finding.sentence.includes(first.headline) ? null : el("h3", {}, first.headline);
    $("causes").append(el("div", {class: "card why"}, heading, ...explain(first)));
  }
  // Only two more causes come before the timeline, which must stay close to the top.
  others.forEach((cause, index) =>
    $(index < 2 ? "causes" : "problems").append(
      el("details", {class: "card why"}, el("summary", {}, `Also: ${cause.headline}`), ...explain(cause)),
    ),
  );
  for (const step of data.finding.problems.map((index) => result.steps[index])) {
    const heading = el("h3", {}, `${step.title}: ${step.state === "failed" ? "failed" : "could not be judged"}`);
    $("problems").append(problemCard(step, heading, el("div", {}, step.detail)));
  }

  function problemCard(step, ...head) {
    return el(
      "div",
      {class: "card problem " + step.state},
      ...head,
      step.explanation ? el("p", {class: "why-it-matters"}, step.explanation) : null,
      evidenceList(step.evidence),
    );
  }

  function showButton(show) {
    return makeButton("Show in the timeline", {class: "plain"}, show);
  }

  function facts(cause) {
    const totals = (cause === first ? data.affected : []).map((group) => [
      "In all",
      el("b", {class: "affected"}, group.text),
      showButton(() => timeline.showAround(group.ops[0].start, group.ops.at(-1).start)),
    ]);
    const log = cause.log.length
      ? el("details", {}, el("summary", {}, cause.log_title), el("pre", {}, cause.log.join("\n")))
      : cause.log_title;
    return [
      ["Later", cause.evidence],
      ["Node", cause.answered],
      ["Fault", cause.fault],
      ["Log", log],
      ["Logs", failures.length ? null : foldedLogs(cause.fault_logs)],
      ...totals,
    ].filter(([, content]) => content);
  }

  function explain(cause) {
    const at = timeScale(cause.rows);
    const bad = cause.rows.find((row) => row.offender);
    const list = el("ol", {class: "operations"});
    for (const row of cause.rows) {
      const open = row.to === null;
      const from = at(row.from);
      const to = open ? 100 : at(row.to);
      const reading = /^\S+ (reads|lists|loads|gets)\b/.test(row.text);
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
            open ? `${row.from.toFixed(4)} s, outcome unknown` : `${row.from.toFixed(4)} – ${row.to.toFixed(4)} s`,
          ),
        ),
      );
    }
    const show = showButton(() => timeline.showCause(cause));
    const scale = at.linear ? "Drawn to scale" : "In chronological order, not to scale";
    return [
      el("p", {}, cause.text + "."),
      list,
      el("p", {class: "when"}, `Check: ${cause.title}. ${scale}. `, show),
      el("dl", {}, ...facts(cause).flatMap(([name, ...parts]) => [el("dt", {}, name), el("dd", {}, ...parts)])),
    ];
  }

  // Maps times to positions in percent. If a linear scale would hide small gaps, it keeps only their order.
  function timeScale(rows) {
    const times = [...new Set(rows.flatMap((row) => (row.to === null ? [row.from] : [row.from, row.to])))].sort(
      (a, b) => a - b,
    );
    const gaps = times.slice(1).map((t, i) => t - times[i]);
    const all = gaps.reduce((a, b) => a + b, 0);
    const min = Math.min(...gaps);
    const linear = !gaps.length || min / all > 0.02;
    const widths = gaps.map((gap) => (linear ? gap : 0.4 + Math.log10(1 + gap / min)));
    const sum = widths.reduce((a, b) => a + b, 0) || 1;
    const place = new Map();
    const room = rows.some((row) => row.to === null) ? 86 : 96;
    let x = 2;
    times.forEach((t, i) => {
      place.set(t, x);
      x += (room * (widths[i] || 0)) / sum;
    });
    return Object.assign((t) => place.get(t), {linear});
  }
})();
