// The verdict on a shared volume, and how the nodes handled damaged files.
"use strict";

(function () {
  const place = $("shared");
  if (data.volume) {
    const v = data.volume;
    const marks = {ok: ["✔", "s-ok"], bad: ["✘", "s-failed"], unknown: ["?", "s-error"], note: ["·", "s-skipped"]};
    const proofs = el(
      "table",
      {class: "proofs"},
      ...v.evidence.map((line) =>
        el(
          "tr",
          {},
          el("td", {class: marks[line.outcome][1]}, marks[line.outcome][0]),
          el("td", {}, line.check),
          el("td", {}, line.text),
        ),
      ),
    );
    const more = el(
      "details",
      v.answer === "SAFE" ? {} : {open: ""},
      el("summary", {}, `${v.evidence.length} lines of evidence`),
      proofs,
    );
    place.append(
      el("h2", {}, "Volume verdict"),
      el(
        "div",
        {class: "card volume-verdict"},
        el("span", {class: "chip " + v.answer}, v.answer),
        el("b", {}, `${v.name}: ${v.mount.fstype}${v.one_kernel ? ", one kernel" : ""}`),
        el("p", {}, v.reason),
        el("p", {}, more),
      ),
    );
  }
  if (data.damage.length) {
    const nodes = Object.keys(data.damage[0].said);
    const table = el(
      "table",
      {class: "matrix"},
      el("tr", {}, el("th", {}, "change to the file"), ...nodes.map((node) => el("th", {}, node))),
    );
    for (const row of data.damage)
      table.append(
        el(
          "tr",
          {},
          el("th", {title: row.proof}, row.what),
          ...nodes.map((node) =>
            el(
              "td",
              {},
              ...(row.said[node] ?? []).map((one) =>
                el(
                  "div",
                  {class: one.good ? "good" : "bad"},
                  el("small", {}, one.how.replace("load_cached", "cached")),
                  el("b", {}, one.said),
                ),
              ),
            ),
          ),
        ),
      );
    table.classList.add("damage");
    place.append(
      el("h2", {}, "Damaged, forged and outdated files"),
      el(
        "div",
        {class: "card scroll"},
        table,
        el(
          "div",
          {class: "remark"},
          "Every node saw the modified file before loading it, and loaded the restored file afterwards.",
        ),
      ),
    );
  }
})();
