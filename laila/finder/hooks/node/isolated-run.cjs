// A program that runs the test runner a second time, as a throwaway copy. Its arguments are those for Node.
"use strict";

const {spawn, spawnSync} = require("child_process");
const {once} = require("events");
const fs = require("fs");
const path = require("path");
const {sleep, tell} = require("./common.cjs");
const files = require("./files.cjs");
const firstRun = require("./first-run.cjs");
const restarts = require("./restarts.cjs");

const directory = process.env.LAILA_LAB_RUN_DIRECTORY;
// Seconds without a request after which the tests are taken to wait for something that the guard has stopped.
const IDLE_TIMEOUT = 90 + Number(process.env.LAILA_LAB_SECONDS);
const MAX_RESTARTS = 20;
const REFUSED_FILES = files.refusedList(directory);
const LAUNCHER = `
import sys
sys.path.append(sys.argv[1])
from laila_lab_races import launcher
launcher.main(*sys.argv[2:])`;
const INJECTED =
  "its test uses inject(), which bypasses the server; await app.ready(), and send it with supertest(app.server)";

function temporaryDirectory() {
  const own = fs.mkdtempSync(path.join(directory, "tmp-"));
  const cache = files.jestCache();
  if (fs.existsSync(cache)) fs.symlinkSync(cache, path.join(own, path.basename(cache)));
  return own;
}

// Returns the words that put a command under the kernel's guard, or none if that is not available.
function launcher(env) {
  if (process.platform !== "linux") return [];
  const words = ["-ISB", "-c", LAUNCHER, path.dirname(__dirname), REFUSED_FILES];
  const works = (program) => spawnSync(program, words, {env}).status === 0;
  const python = [env.LAILA_LAB_PYTHON, "python3"].filter(Boolean).find(works); // a container lacks the lab's own
  return python ? [python, ...words] : [];
}

// Returns when the runner has ended, or has been killed.
async function runOnce(mayRestart) {
  console.error("\nlaila lab: running the tests again on temporary databases; their results there do not count");
  const heartbeat = path.join(directory, "heartbeat");
  fs.writeFileSync(heartbeat, "");
  fs.writeFileSync(REFUSED_FILES, "");
  const env = {
    ...process.env,
    LAILA_LAB_ISOLATED: process.pid,
    LAILA_LAB_MAY_RESTART: mayRestart ? "1" : "",
    LAILA_LAB_WRITABLE: [directory, ...files.runnerCaches()].join("\n"),
    NODE_OPTIONS: process.env.LAILA_LAB_NODE_OPTIONS,
    NODE_COMPILE_CACHE: "",
    NODE_V8_COVERAGE: "",
    TMPDIR: temporaryDirectory(),
  };
  const [program, ...words] = [...launcher(env), process.execPath, ...process.argv.slice(2)];
  const runner = spawn(program, words, {env, stdio: "inherit"});
  while (runner.exitCode === null && runner.signalCode === null) {
    if (restarts.isRequested()) {
      runner.kill("SIGKILL");
      return once(runner, "exit");
    }
    if (Date.now() - (fs.statSync(heartbeat, {throwIfNoEntry: false})?.mtimeMs ?? 0) > 1000 * IDLE_TIMEOUT) {
      runner.kill("SIGKILL");
      return tell("problem", {text: `the isolated run of the tests sent no request for ${Math.round(IDLE_TIMEOUT)} s`});
    }
    await sleep(0.05);
  }
}

async function runIsolated() {
  await runOnce(true);
  for (let count = 1; restarts.isRequested(); count++) {
    await restarts.prepare();
    await runOnce(count < MAX_RESTARTS);
  }
}

async function main() {
  const records = firstRun.records();
  const succeeded = records.filter(({status}) => status < 400);
  if (!succeeded.length || !fs.existsSync(process.env.LAILA_LAB_RACES)) return;
  const hasDriver = records.some(({driver}) => driver);
  if (hasDriver && succeeded.some(({isInjected}) => !isInjected)) await runIsolated();
  const changes = files.linesOf(REFUSED_FILES);
  const change = changes.find((reason) => !files.isLog(reason)); // a logger goes on if it cannot rotate its files
  if (change) await tell("problem", {text: `the guard has stopped the tests' copy (${change})`});
  const reasons = new Set([...files.linesOf(path.join(directory, "refused")), ...changes]);
  let obstacle = "it did not succeed in the second, isolated run of the tests";
  if (reasons.size) obstacle += ` (what the guard refused there: ${[...reasons].slice(0, 3).join("; ")})`;
  if (!hasDriver) obstacle = "the application uses neither pg nor mongodb";
  // The lab takes the last requests of a route for those that the isolated run has not sent.
  succeeded.sort((one, other) => one.isInjected - other.isInjected);
  for (const {method, route, status, isInjected} of succeeded) {
    const exchange = {method, route, headers: {}, body: "", response: {status, statements: []}, obstacle};
    if (isInjected && hasDriver) exchange.obstacle = INJECTED;
    await tell("expected", {exchange});
  }
  await tell("pause", {is_last: true});
}

main().finally(() => fs.rmSync(directory, {recursive: true, force: true}));
