// Decides which operations pass the filters and the search.
"use strict";

const FILTER_FIELDS = {
  workload: (kind) => kind.workload,
  operation: (kind) => kind.op,
  key: (kind) => kind.key,
  client: (kind) => kind.client.replace(/[#:].*$/, ""),
};

// Returns 1 or 0 for each operation.
function matchOperations(ops, filters) {
  const needles = spellingsOf(filters.search.trim());
  const contains = (text) => needles.some((needle) => text.toLowerCase().includes(needle));
  const chosen = Object.entries(FILTER_FIELDS).filter(([name]) => filters[name]);
  const kindPasses = ops.kinds.map((kind) => chosen.every(([name, field]) => field(kind) === filters[name]));
  const outcomePasses = OUTCOMES.map((outcome) => !filters.hide.split(",").includes(outcome));
  const foundInKind = ops.kinds.map((kind) => [kind.op, kind.key, kind.client, kind.workload].some(contains));
  const foundInText = ops.texts.map((text, index) => {
    const pieces = ops.originals[index] ?? [];
    return contains(text) || pieces.some(contains) || needles.some((needle) => hasEnds(needle, pieces));
  });
  return ops.outcome.map((outcome, i) => {
    const found = foundInKind[ops.kind[i]] || foundInText[ops.value[i]] || foundInText[ops.answer[i]];
    return Number(found && kindPasses[ops.kind[i]] && outcomePasses[outcome]);
  });
}

// A value that is copied from history.jsonl has JSON's escapes, and perhaps its quotes.
function spellingsOf(search) {
  const spellings = [search];
  for (const json of [search, `"${search}"`]) {
    try {
      const value = JSON.parse(json);
      if (typeof value === "string") spellings.push(value);
      else if (typeof value === "object") spellings.push(JSON.stringify(value));
    } catch {
      // It is not JSON, so it has no other spelling.
    }
  }
  return [...new Set(spellings.map((text) => text.toLowerCase()))];
}

// Of a text that is too long for the page, only its two ends are known. A search for all of it has both.
function hasEnds(needle, pieces) {
  if (pieces.length < 2) return false;
  const [head, tail] = pieces.map((piece) => piece.toLowerCase());
  return needle.startsWith(head.trimStart()) && needle.endsWith(tail.trimEnd());
}
