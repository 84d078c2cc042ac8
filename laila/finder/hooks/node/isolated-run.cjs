// A program that runs the test runner a second time, as a throwaway copy. Its arguments are those for Node.
"use strict";

const {spawn} = require("child_process");
const fs = require("fs");
const os = require("os");
const path = require("path");
const {sleep, tell} = require("./common.cjs");
const firstRun = require("./first-run.cjs");

const directory = process.env.LAILA_LAB_RUN_DIRECTORY;
// Seconds without a request after which the tests are taken to wait for something that the guard has stopped.
const IDLE_TIMEOUT = 90 + Number(process.env.LAILA_LAB_SECONDS);

function temporaryDirectory() {
  const own = fs.mkdtempSync(path.join(directory, "tmp-"));
  for (const name of fs.readdirSync(os.tmpdir()).filter((name) => /^jest_\w+$/.test(name))) {
    fs.symlinkSync(path.join(os.tmpdir(), name), path.join(own, name)); // its cache of transformed files
  }
  return own;
}

async function runIsolated() {
  console.error("\nlaila lab: running the tests again on temporary databases; their results there do not count");
  const heartbeat = path.join(directory, "heartbeat");
  fs.writeFileSync(heartbeat, "");
  const variables = {NODE_OPTIONS: process.env.LAILA_LAB_NODE_OPTIONS, LAILA_LAB_ISOLATED: process.pid};
  const env = {...process.env, ...variables, TMPDIR: temporaryDirectory()};
  const runner = spawn(process.execPath, process.argv.slice(2), {env, stdio: "inherit"});
  while (runner.exitCode === null && runner.signalCode === null) {
    await sleep(0.05);
    if (Date.now() - (fs.statSync(heartbeat, {throwIfNoEntry: false})?.mtimeMs ?? 0) > 1000 * IDLE_TIMEOUT) {
      runner.kill("SIGKILL");
      return tell("problem", {text: `the isolated run of the tests sent no request for ${Math.round(IDLE_TIMEOUT)} s`});
    }
  }
}

async function main() {
  const records = firstRun.records();
  const succeeded = records.filter(({status}) => status < 400);
  if (!succeeded.length || !fs.existsSync(process.env.LAILA_LAB_RACES)) return;
  const hasDriver = records.some(({driver}) => driver);
  if (hasDriver) await runIsolated();
  const refused = path.join(directory, "refused");
  const reasons = new Set(fs.existsSync(refused) ? fs.readFileSync(refused, "utf8").trim().split("\n") : []);
  let obstacle = "it did not succeed in the second, isolated run of the tests";
  if (reasons.size) obstacle += ` (the guard stopped the suite there: ${[...reasons].slice(0, 3).join("; ")})`;
  if (!hasDriver) obstacle = "the application uses neither pg nor mongodb";
  for (const {method, route, status} of succeeded) {
    const exchange = {method, route, headers: {}, body: "", response: {status, statements: []}, obstacle};
    await tell("expected", {exchange});
  }
  await tell("pause", {is_last: true});
}

main().finally(() => fs.rmSync(directory, {recursive: true, force: true}));
