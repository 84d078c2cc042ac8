// What was checked, what was not, and the key figures.
"use strict";

const judged = data.checked.some((one) => one.operations !== undefined);
if (!judged) $("checked").classList.add("brief"); // only steps, which are listed in full below
for (const one of data.checked) {
  const counted = !judged
    ? ""
    : [
        one.names.join(", ") + (one.more ? ` and ${one.more} more` : ""),
        plural(one.operations, "operation"),
        one.violations ? plural(one.violations, "violation") : "",
        one.detail,
      ]
        .filter(Boolean)
        .join("; ");
  $("checked").append(
    el(
      "li",
      {class: one.verdict},
      el("i", {class: "s-" + one.verdict, title: one.verdict}, MARK[one.verdict]),
      el(
        "div",
        {},
        el("b", {}, one.check + {ok: "", illegal: ": violated", unknown: ": undecided"}[one.verdict]),
        counted ? el("small", {}, counted) : null,
      ),
    ),
  );
}
if (!data.checked.length)
  $("checked").append(el("li", {}, el("i", {class: "s-unknown"}, "?"), el("div", {}, "Nothing.")));
for (const one of data.notChecked)
  $("not-checked").append(
    el(
      "li",
      {},
      el("i", {class: "s-skipped"}, "–"),
      el("div", {}, el("b", {}, one.what), one.why ? el("small", {}, one.why) : null),
    ),
  );
if (!data.notChecked.length) {
  $("not-checked-card").remove();
  $("proven").classList.add("alone");
}
if (result.verdict === "ok") $("timeline").before($("tiles"));
for (const tile of data.tiles)
  $("tiles").append(
    el("div", {class: tile.bad ? "tile bad" : "tile"}, el("b", {}, tile.number), el("span", {}, tile.text)),
  );
