// The most common client errors.
"use strict";

if (data.clientErrors.length)
  $("errors").append(
    el(
      "div",
      {class: "card problem error"},
      el("h3", {}, "Most common client errors"),
      evidenceList(data.clientErrors),
    ),
  );
