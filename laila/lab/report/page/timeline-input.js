// The timeline's controls: buttons, keyboard, wheel, mouse and touch. Also its tooltips and legend.
"use strict";

(function () {
  const overviewCanvas = $("overview");
  const tooltip = $("tip");
  let scheduled = false;
  let selection = null;
  const requestPaint = () => {
    if (!scheduled) {
      scheduled = true;
      requestAnimationFrame(() => {
        scheduled = false;
        paint();
      });
    }
  };

  function paint() {
    draw();
    drawOverview();
    if (selection) shadeSelection();
    const span = timeline.to - timeline.from;
    const whole = span > timeline.whole * 0.9999;
    $("span").textContent = whole
      ? `all ${formatSeconds(timeline.whole)}`
      : span < 0.1
        ? `${(span * 1000).toFixed(span < 0.01 ? 2 : 1)} ms from ${formatExact(timeline.from)}`
        : `${formatSeconds(span)} from ${timeline.from.toFixed(2)} s`;
    canvas.setAttribute(
      "aria-label",
      `${plural(lanes.length, "node")} from ${formatSeconds(timeline.from)} to ${formatSeconds(timeline.to)}, ${timeline.mode === "bars" ? "individual operations" : "histogram of operations"}`,
    );
    for (const button of document.querySelectorAll("#zoom .back")) button.disabled = whole;
  }

  function reset() {
    readTheme();
    layout();
    overviewCache = null;
    paint();
  }

  timeline.listeners.push(requestPaint);
  reset();
  new ResizeObserver(() => {
    if (canvas.parentNode.clientWidth !== geometry.width) reset();
  }).observe(canvas.parentNode);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", reset);
  matchMedia("print").addEventListener("change", reset);
  addEventListener("beforeprint", reset);
  addEventListener("afterprint", reset);

  const step = (share) => timeline.pan((timeline.to - timeline.from) * share);
  const middle = () => (timeline.from + timeline.to) / 2;
  $("zoom").append(
    makeButton("−", {"aria-label": "zoom out", title: "zoom out (−)", class: "back"}, () => timeline.zoom(2, middle())),
    makeButton("+", {"aria-label": "zoom in", title: "zoom in (+)"}, () => timeline.zoom(0.5, middle())),
    makeButton("◀", {"aria-label": "earlier", title: "earlier (←)", class: "back"}, () => step(-0.25)),
    makeButton("▶", {"aria-label": "later", title: "later (→)", class: "back"}, () => step(0.25)),
    makeButton("All", {title: "the whole run (0)", class: "back"}, () => timeline.all()),
  );
  if (invalidOps.length) $("zoom").append(makeButton("First invalid operation", {}, () => showInvalid(invalidOps[0])));
  if (data.faults.length) $("zoom").append(makeButton("Next fault", {title: "jump to the next fault (f)"}, nextFault));

  function showInvalid(bad) {
    const cause = data.causes.find((one) => one.at === bad.at);
    const times = cause ? cause.rows.flatMap((row) => (row.to === null ? [row.from] : [row.from, row.to])) : [bad.at];
    const from = Math.min(...times);
    const to = Math.max(...times);
    const pad = Math.max(0.003, (to - from) * 0.2);
    timeline.show(from - pad, to + pad);
    showDetails([bad.text, cause ? cause.text : "", `at ${formatExact(bad.at)}, ${bad.node}`]);
  }

  let fault = -1;
  function nextFault() {
    if (!data.faults.length) return;
    fault = (fault + 1) % data.faults.length;
    const one = data.faults[fault];
    const duration = one.healed - one.from;
    timeline.show(one.from - 0.4 * duration, one.healed + 0.4 * duration);
    showDetails(describeFault(one));
  }

  const describeFault = (one) =>
    [
      `${one.nodes.join(", ")}: ${one.label}`,
      one.proof ? `proof: ${one.proof}` : "not proven: the run ended during this fault",
      one.healing ? `healed: ${one.healing}` : "",
      `${formatSeconds(one.from)} to ${formatSeconds(one.to)}, healed at ${formatSeconds(one.healed)}`,
    ].filter(Boolean);

  function showDetails(lines) {
    $("picked").replaceChildren(...lines.filter(Boolean).flatMap((line, i) => [i ? "\n" + line : el("b", {}, line)]));
  }
  showDetails([]);
  $("picked").textContent = hint();
  function hint() {
    return matchMedia("(pointer: coarse)").matches
      ? "Drag to pan, pinch to zoom, tap for details."
      : "Drag across the chart to zoom in, or use Ctrl+wheel or the keys + − ← →. Hover for details; click to pin them.";
  }

  // -- hit testing

  function hitTest(x, y) {
    const t = timeAt(x);
    const near = ((timeline.to - timeline.from) / plotWidth()) * 4;
    const g = geometry;
    if (y < g.head && y > AXIS - 2) {
      const found = result.steps.find((one) => one.began <= t && t <= one.began + one.seconds);
      return found && {lines: [`${found.title}: ${found.state}`, found.detail, formatSeconds(found.seconds)]};
    }
    if (y < g.roles.bottom - 4) return roleAt(t, y, near);
    if (y >= g.charts.top) return chartsAt(t);
    const number = g.places.findIndex((place) => y >= place.top - 4 && y <= place.bottom + 4);
    if (number < 0) return null;
    const lane = lanes[number];
    const place = g.places[number];
    const bad = invalidOps.find((one) => one.node === lane.name && Math.abs(one.at - t) < near * 2.5);
    if (bad && y < place.work) return {lines: [bad.text, `at ${formatExact(bad.at)}`], bad};
    if (y >= place.marks && y < place.work) {
      const found = affectedAt(lane, t, near);
      if (found) return found;
    }
    if (y >= place.work && y < place.work + place.height) {
      const found = operationAt(lane, place, number, t, y, near);
      if (found) return found;
    }
    if (y >= place.peersTop && y < place.peersTop + place.seen.length * PEER_ROW) return peerAt(lane, place, t, y);
    const faults = lane.faults.filter((one) => one.from - near <= t && t <= one.healed + near);
    if (faults.length) return {lines: faults.flatMap(describeFault)};
    return uptimeAt(lane, t);
  }

  function operationAt(lane, place, number, t, y, near) {
    if (timeline.mode === "bars") {
      const row = lane.rows[Math.min(lane.rows.length - 1, Math.floor((y - place.work) / place.row))];
      let best = -1;
      let min = near;
      for (let index = firstAfter(row.list, t + near) - 1; index >= 0; index--) {
        const i = row.list[index];
        const off = Math.max(0, ops.start[i] - t, t - ops.until[i]);
        if (matches[i] && off < min) {
          best = i;
          min = off;
          if (!off) break;
        }
        if (ops.start[i] < t - lane.longest - near) break;
      }
      return best < 0 ? null : {lines: describeOperation(best), op: best};
    }
    const bins = timeline.bins;
    const bin = Math.floor(t / bins.width) - bins.begin;
    const [ok, refused, open] = bins.counts[number].map((own) => own[bin] || 0);
    if (!ok && !refused && !open) return null;
    const during = lane.faults
      .filter((one) => one.from <= t && t <= one.healed)
      .map((one) => one.label)
      .join(", ");
    const from = (bins.begin + bin) * bins.width;
    return {
      lines: [
        `${lane.name}, ${formatTick(from, bins.width)} to ${formatTick(from + bins.width, bins.width)}`,
        `${ok} succeeded${refused ? `, ${refused} refused` : ""}${open ? `, ${open} without a response` : ""}`,
        during ? `during ${during}` : "",
      ],
    };
  }

  function peerAt(lane, place, t, y) {
    const [peer, spans] = place.seen[Math.floor((y - place.peersTop) / PEER_ROW)];
    const span = spans.find((one) => one.from <= t && t <= one.to);
    return {
      lines: [
        span
          ? `${lane.name} saw ${span.peers ? span.peers.join(", ") : peer} from ${formatSeconds(span.from)} to ${formatSeconds(span.to)}`
          : `${lane.name} did not see ${peer} at ${formatSeconds(t)}`,
      ],
    };
  }

  function uptimeAt(lane, t) {
    const span = lane.life.find((one) => one.from <= t && t <= one.to);
    if (span)
      return {
        lines: [
          `${lane.name} ran from ${formatSeconds(span.from)} to ${formatSeconds(span.to)}${span.ended ? ", " + span.ended : ""}`,
        ],
      };
    const last = lane.life.filter((one) => one.to < t).pop();
    return last
      ? {lines: [`${lane.name} was down at ${formatSeconds(t)}: ${last.ended} at ${formatSeconds(last.to)}`]}
      : null;
  }

  function hover(x, y) {
    const found = hitTest(x, y);
    tooltip.hidden = !found;
    if (!found) return;
    tooltip.textContent = found.lines.filter(Boolean).join("\n");
    const width = tooltip.offsetWidth;
    const top = canvas.offsetTop + y + 18;
    tooltip.style.left = Math.max(0, Math.min(x + 12, geometry.width - width)) + "px";
    tooltip.style.top = top + "px";
  }

  function pick(x, y) {
    const found = hitTest(x, y);
    timeline.picked = found && found.op !== undefined ? found.op : -1;
    if (found?.bad) showInvalid(found.bad);
    else if (found) showDetails(found.lines.filter(Boolean));
    else $("picked").textContent = hint();
    requestPaint();
  }

  // -- mouse and touch

  const pointers = new Map();
  let drag = null;
  const local = (event) => {
    const place = canvas.getBoundingClientRect();
    return [event.clientX - place.left, event.clientY - place.top];
  };

  canvas.addEventListener("pointerdown", (event) => {
    if (event.button > 1) return;
    const [x, y] = local(event);
    pointers.set(event.pointerId, x);
    canvas.setPointerCapture(event.pointerId);
    const moves = event.pointerType === "touch" || event.shiftKey || event.button === 1;
    drag = {x, y, last: x, moves, far: false};
    tooltip.hidden = true;
    if (event.button === 1) event.preventDefault();
  });
  canvas.addEventListener("pointermove", (event) => {
    const [x, y] = local(event);
    if (!drag) {
      hover(x, y);
      return;
    }
    if (pointers.size === 2 && pointers.has(event.pointerId)) {
      pinch(event.pointerId, x);
      return;
    }
    if (Math.abs(x - drag.x) > 4) drag.far = true;
    if (drag.moves && drag.far) timeline.pan(timeAt(drag.last) - timeAt(x));
    if (!drag.moves && drag.far) {
      selection = [drag.x, x];
      requestPaint();
    }
    drag.last = x;
    pointers.set(event.pointerId, x);
  });
  const up = (event) => {
    pointers.delete(event.pointerId);
    if (!drag) return;
    const [x, y] = local(event);
    const {far, moves, x: from} = drag;
    if (!pointers.size) drag = null;
    selection = null;
    if (event.type === "pointercancel") return;
    if (!far) pick(x, y);
    else if (!moves) timeline.show(timeAt(Math.min(from, x)), timeAt(Math.max(from, x)));
  };
  canvas.addEventListener("pointerup", up);
  canvas.addEventListener("pointercancel", up);
  canvas.addEventListener("pointerleave", () => {
    tooltip.hidden = true;
  });
  canvas.addEventListener("dblclick", (event) => timeline.zoom(0.25, timeAt(local(event)[0])));

  function pinch(id, x) {
    const [other] = [...pointers].filter(([one]) => one !== id).map(([, at]) => at);
    const before = Math.abs(pointers.get(id) - other);
    const after = Math.abs(x - other);
    drag.far = true;
    if (before > 8 && after > 8) timeline.zoom(before / after, timeAt((x + other) / 2));
    pointers.set(id, x);
  }

  function shadeSelection() {
    const ctx = canvas.getContext("2d");
    const from = Math.min(...selection);
    const to = Math.max(...selection);
    ctx.fillStyle = colours.op;
    ctx.globalAlpha = 0.18;
    ctx.fillRect(from, geometry.head, to - from, geometry.height);
    ctx.globalAlpha = 1;
    ctx.fillStyle = colours.op;
    ctx.fillRect(from, geometry.head, 1, geometry.height);
    ctx.fillRect(to, geometry.head, 1, geometry.height);
  }

  canvas.addEventListener(
    "wheel",
    (event) => {
      const sideways = Math.abs(event.deltaX) > Math.abs(event.deltaY) || event.shiftKey;
      const size = event.deltaMode === 1 ? 30 : 1;
      if (sideways)
        timeline.pan((((event.deltaX || event.deltaY) * size) / plotWidth()) * (timeline.to - timeline.from));
      else if (event.ctrlKey || event.metaKey || document.activeElement === canvas)
        timeline.zoom(Math.exp(event.deltaY * size * 0.002), timeAt(local(event)[0]));
      else return;
      event.preventDefault();
    },
    {passive: false},
  );

  // -- the overview

  let overviewDrag = null;
  const place = (event) =>
    Math.max(
      0,
      Math.min(
        timeline.whole,
        ((event.clientX - overviewCanvas.getBoundingClientRect().left - geometry.left) / plotWidth()) * timeline.whole,
      ),
    );
  overviewCanvas.addEventListener("pointerdown", (event) => {
    const t = place(event);
    const edge = (timeline.whole / plotWidth()) * 6;
    const span = timeline.to - timeline.from;
    const whole = span > timeline.whole * 0.999;
    overviewCanvas.setPointerCapture(event.pointerId);
    if (whole || event.shiftKey) overviewDrag = {fixed: t};
    else if (Math.abs(t - timeline.from) < edge) overviewDrag = {fixed: timeline.to};
    else if (Math.abs(t - timeline.to) < edge) overviewDrag = {fixed: timeline.from};
    else {
      if (t < timeline.from || t > timeline.to) timeline.show(t - span / 2, t + span / 2);
      overviewDrag = {off: t - timeline.from, span};
    }
  });
  overviewCanvas.addEventListener("pointermove", (event) => {
    if (!overviewDrag) return;
    const t = place(event);
    if (overviewDrag.fixed === undefined) timeline.pan(t - overviewDrag.off - timeline.from);
    else if (Math.abs(t - overviewDrag.fixed) > (timeline.whole / plotWidth()) * 3)
      timeline.show(Math.min(t, overviewDrag.fixed), Math.max(t, overviewDrag.fixed));
  });
  for (const kind of ["pointerup", "pointercancel"])
    overviewCanvas.addEventListener(kind, () => {
      overviewDrag = null;
    });

  // -- keys

  function selectNext(by) {
    const list = [];
    for (let i = 0; i < ops.n; i++) if (matches[i]) list.push(i);
    if (!list.length) return;
    const now =
      timeline.picked < 0 ? firstAfter(list, timeline.from) - (by < 0 ? 0 : 1) : list.indexOf(timeline.picked);
    const i = list[Math.max(0, Math.min(list.length - 1, now + by))];
    const span = Math.min(timeline.to - timeline.from, Math.max(0.02, (ops.until[i] - ops.start[i]) * 20));
    timeline.picked = i;
    showDetails(describeOperation(i));
    if (ops.start[i] < timeline.from || ops.start[i] > timeline.to || timeline.mode !== "bars")
      timeline.show(ops.start[i] - span / 2, ops.start[i] + span / 2);
    else requestPaint();
  }

  const KEYS = {
    ArrowLeft: (event) => step(event.shiftKey ? -0.5 : -0.1),
    ArrowRight: (event) => step(event.shiftKey ? 0.5 : 0.1),
    "+": () => timeline.zoom(0.5, middle()),
    "=": () => timeline.zoom(0.5, middle()),
    "-": () => timeline.zoom(2, middle()),
    0: () => timeline.all(),
    Home: () => timeline.all(),
    n: () => selectNext(1),
    p: () => selectNext(-1),
    f: nextFault,
    Escape: () => {
      timeline.picked = -1;
      $("picked").textContent = hint();
      requestPaint();
    },
  };
  canvas.addEventListener("keydown", (event) => {
    const action = event.ctrlKey || event.metaKey || event.altKey ? null : KEYS[event.key];
    if (action) {
      action(event);
      event.preventDefault();
    }
  });

  // -- legend

  const key = (style, text) => el("span", {}, el("i", {style}), text);
  const some = (test) => data.lanes.some(test);
  $("legend").append(
    ...[
      some((lane) => lane.life.length) && key("background:var(--alive)", "node is up"),
      some((lane) => lane.life.some((span) => span.ended && span.ended !== "stopped")) &&
        key("border:1.5px dashed var(--gap);background:none", "node is down"),
      ops.n && key("background:var(--op)", "succeeded"),
      ops.n && key("background:var(--refused)", "refused"),
      ops.n && key("background:linear-gradient(90deg,var(--open),transparent)", "outcome unknown (a timeout or an error)"),
      ops.kinds.some((kind) => kind.category === "rule") && key("background:var(--soft);width:4px", "rule evaluated"),
      ...data.affected.map((group) => key("background:var(--lost)", group.noun)),
      data.roles.length && key("background:var(--role)", "node has the role"),
      data.faults.length &&
        key(
          "background:repeating-linear-gradient(135deg,var(--fault) 0 1.5px,transparent 1.5px 5px);border-top:2px solid var(--fault);border-radius:0;height:12px",
          "fault active (lighter: healing)",
        ),
      some((lane) => Object.values(lane.sees).some((spans) => spans.length)) &&
        key("background:var(--link);height:5px", "peer connected"),
      some((lane) => Object.values(lane.sees).some((spans) => spans.some((span) => span.ended === "lost"))) &&
        key("background:var(--gap);height:2px;vertical-align:4px", "peer lost"),
      some((lane) => lane.extra) && key("background:var(--extra)", "extra node"),
      invalidOps.length &&
        key("background:var(--failed);width:11px;height:11px;border-radius:6px", "invalid operation"),
    ].filter(Boolean),
  );
})();
