// Tells the lab when each test of jest or vitest has run, and selects one. Node preloads this file in every process.
// In a runner it adds options, one of which names this same file as a reporter.
"use strict";

const fs = require("fs");
const path = require("path");

const SEPARATOR = " › ";
const WHOLE_FILE = "*";
const session = process.env.LAILA_LAB_SESSION;
const selected = process.env.LAILA_LAB_TEST || "";

function report(file, names, start, duration, passed) {
  const test = [path.relative(process.cwd(), file), ...names].join(SEPARATOR);
  const events = [
    {kind: "begin", test, time: start / 1000},
    // The times are whole milliseconds.
    {kind: "end", test, time: (start + duration + 1) / 1000, error: passed ? "" : "it has not passed"},
  ];
  fs.appendFileSync(path.join(session, "events"), events.map((event) => JSON.stringify(event) + "\n").join(""));
}

module.exports = class Reporter {
  onTestCaseResult(test, result) {
    this.hasCases = true;
    if (result) {
      const start = result.startedAt || Date.now() - result.duration;
      report(test.path, [...result.ancestorTitles, result.title], start, result.duration, result.status === "passed");
    } else if (test.diagnostic()) {
      const names = [];
      for (let part = test; part.type !== "module"; part = part.parent) names.unshift(part.name);
      const {startTime, duration} = test.diagnostic();
      report(test.module.moduleId, names, startTime, duration, test.result().state === "passed");
    }
  }

  // The runner of jest 26 and earlier reports only whole files.
  onTestResult(test, {perfStats: {start, end}, numFailingTests, numPassingTests}) {
    if (!this.hasCases && numPassingTests) report(test.path, [WHOLE_FILE], start, end - start, !numFailingTests);
  }
};

function escaped(text) {
  return text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
}

// Removes options that would contradict ours. Those in `withValue` may have their value in the next word.
function removeOptions(flags, withValue) {
  const words = process.argv;
  for (let at = words.length - 1; at > 1; at--) {
    const name = words[at].split("=")[0];
    if (flags.test(name)) words.splice(at, 1);
    else if (withValue.test(name)) words.splice(at, name === words[at] ? 2 : 1);
  }
}

const [, runner] = /(?:^|[\\/])(jest|vitest)(?:\.m?js)?$/.exec(process.argv[1] || "") || [];
if (session && runner && require("worker_threads").isMainThread) {
  const [file, ...names] = selected.split(SEPARATOR);
  if (selected && !names.length) process.exit(0); // the test of another runner
  removeOptions(/^--watch(All)?$/, runner === "jest" ? /^(--maxWorkers|-w)$/ : /^$/);
  if (runner === "jest") process.argv.push("--runInBand", "--reporters=default", `--reporters=${__filename}`);
  else process.argv.push("--no-file-parallelism", "--reporter=default", `--reporter=${__filename}`);
  if (selected) {
    removeOptions(/^--coverage(\.enabled)?$/, /^(--testNamePattern|-t)$/); // one test reaches no threshold of coverage
    if (names[0] !== WHOLE_FILE) process.argv.push(`--testNamePattern=^ ?${names.map(escaped).join("(?: | > )")}$`);
    if (runner === "jest") {
      process.argv.push("--coverage=false", `--testPathIgnorePatterns=^(?!${escaped(path.resolve(file))}$)`);
    } else {
      process.argv.push("--coverage.enabled=false", file);
    }
  }
}
