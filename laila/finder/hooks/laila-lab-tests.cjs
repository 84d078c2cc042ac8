// Tells the lab when each test of jest or vitest has run, and selects one. Node preloads this file in every process.
// In a runner it adds options, one of which names this same file as a reporter.
"use strict";

const fs = require("fs");
const path = require("path");

const SEPARATOR = " › ";
const WHOLE_FILE = "*";
const ISOLATED_OPTIONS = {
  jest: ["--runInBand", "--forceExit", "--watchman=false", "--coverage=false", "--reporters=default"],
  vitest: ["--no-file-parallelism", "--hookTimeout=60000", "--coverage.enabled=false", "--reporter=default"],
};
const SCRIPT_RUNNER = /\/(npm|npx|pnpm|yarn|cross-env)(-[\w.]+)?(\.[cm]?js)?$/;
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

// Adds options before any `--`, after which a runner would take them for patterns.
function addOptions(...options) {
  const end = process.argv.indexOf("--", 2);
  process.argv.splice(end < 0 ? process.argv.length : end, 0, ...options);
}

// Runs only one file, and without coverage, whose thresholds one file would not reach.
function selectFile(file) {
  removeOptions(/^--coverage(\.enabled)?$/, /^$/);
  if (runner === "jest") {
    addOptions("--coverage=false", `--testPathIgnorePatterns=^(?!${escaped(path.resolve(file))}$)`);
  } else {
    addOptions("--coverage.enabled=false", file);
  }
}

// Tells the lab if a server in the test's process gets a request, as with supertest.
function reportApplication() {
  const channels = require("diagnostics_channel");
  channels.subscribe?.("http.server.request.start", function once(_, name) {
    channels.unsubscribe(name, once);
    fs.appendFileSync(path.join(session, "events"), JSON.stringify({kind: "application"}) + "\n");
  });
}

function reportTests() {
  const [file, ...names] = selected.split(SEPARATOR);
  if (selected && !names.length) process.exit(0); // the test of another runner
  removeOptions(/^--watch(All)?$/, runner === "jest" ? /^(--maxWorkers|-w)$/ : /^$/);
  if (runner === "jest") addOptions("--runInBand", "--reporters=default", `--reporters=${__filename}`);
  else addOptions("--no-file-parallelism", "--reporter=default", `--reporter=${__filename}`);
  if (selected) {
    removeOptions(/^$/, /^(--testNamePattern|-t)$/);
    if (names[0] !== WHOLE_FILE) addOptions(`--testNamePattern=^ ?${names.map(escaped).join("(?: | > )")}$`);
    selectFile(file);
  }
}

// Sets the runner's options. In the isolated run, tests wait for their races, so they run singly and get a minute each.
function prepareRaces(isIsolated) {
  const [file] = (process.env.LAILA_LAB_RACES_TEST || "").split(SEPARATOR);
  removeOptions(/^--watch(All)?$/, /^$/);
  if (isIsolated) {
    removeOptions(
      /^(--(coverage(\.enabled)?|bail|runInBand|forceExit|detectOpenHandles|watchman|(no-)?file-parallelism)|-i)$/,
      /^(--(maxWorkers|testTimeout|hookTimeout|outputFile|cacheDirectory|reporters?)|-w)$/,
    );
    addOptions("--testTimeout=60000", "--bail=0", ...ISOLATED_OPTIONS[runner]);
    if (runner === "jest") addOptions(`--cacheDirectory=${require("./node/files.cjs").jestCache()}`);
  }
  if (file) selectFile(file);
}

// Puts node.sh on the PATH of scripts, which may replace NODE_OPTIONS, as jest requires for ES modules.
function keepHookInScripts() {
  // This waits for the spawn, because yarn puts a `node` of its own at the front.
  const withShim = (pair) => (pair.startsWith("PATH=") ? `PATH=${__dirname}/bin:${pair.slice("PATH=".length)}` : pair);
  require("./node/common.cjs").wrap(require("child_process").ChildProcess.prototype, "spawn", (spawn, [options]) =>
    spawn({...options, envPairs: options.envPairs?.map(withShim)}),
  );
}

const script = require("worker_threads").isMainThread ? process.argv[1] || "" : "";
const [, runner] = /(?:^|[\\/])(jest|vitest)(?:\.m?js)?$/.exec(script) || [];
if (SCRIPT_RUNNER.test(script)) keepHookInScripts();
if (session && runner) reportTests();
if (session && (runner || process.env.VITEST)) reportApplication();
if (process.env.LAILA_LAB_RACES) {
  const isIsolated = require("./node/agent.cjs").install(Boolean(runner));
  if (runner) prepareRaces(isIsolated);
}
