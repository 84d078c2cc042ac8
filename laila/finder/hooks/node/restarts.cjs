// Starts the isolated run again after a copy has spoilt it.
//
// A copy runs in the process of the tests, and cannot be stopped. If it never ends, it keeps its locks, its transaction
// and its connection, and any later test may need one of those. The next run races only the requests that are left.
"use strict";

const fs = require("fs");
const path = require("path");
const {tell} = require("./common.cjs");
const {linesOf} = require("./files.cjs");

const DIRECTORY = process.env.LAILA_LAB_RUN_DIRECTORY;
const SPOILT = path.join(DIRECTORY, "spoilt");
const SENT = path.join(DIRECTORY, "sent");
const SENT_EARLIER = path.join(DIRECTORY, "sent-earlier");
let sentEarlier;

// -- in the isolated run

exports.isPossible = Boolean(process.env.LAILA_LAB_MAY_RESTART);

// Asks for a restart. The promise stays pending, so that the tests get no further until this process is killed.
exports.request = function () {
  fs.appendFileSync(SPOILT, `${process.pid}\n`);
  return new Promise(() => {});
};

// Notes a request, and returns whether an earlier run has already reported it.
exports.noteRequest = function (test, method, route, status) {
  const line = JSON.stringify([test, method, route, status]);
  sentEarlier ??= linesOf(SENT_EARLIER);
  const position = sentEarlier.indexOf(line);
  if (position < 0) {
    fs.appendFileSync(SENT, `${line}\n`);
    return false;
  }
  sentEarlier.splice(position, 1);
  return true;
};

// -- in the program that starts it

exports.isRequested = () => linesOf(SPOILT).length > 0;

// Ends the spoilt process, which may be a worker of the runner, and removes the shadows with their half-finished tests.
exports.prepare = async function () {
  try {
    process.kill(Number(linesOf(SPOILT)[0]), "SIGKILL");
  } catch {
    // It has ended with the runner.
  }
  fs.rmSync(SPOILT);
  fs.copyFileSync(SENT, SENT_EARLIER);
  for (const name of fs.readdirSync(DIRECTORY).filter((each) => /^shadow-\d+$/.test(each))) {
    await tell("dropped", {shadow: fs.readFileSync(path.join(DIRECTORY, name), "utf8")});
    fs.rmSync(path.join(DIRECTORY, name));
  }
};
