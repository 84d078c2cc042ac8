// Gives each database of the isolated run a shadow. A file has its name, so that all processes of the run share it.
"use strict";

const {spawn} = require("child_process");
const {randomBytes} = require("crypto");
const {existsSync, readFileSync, rmSync} = require("fs");
const path = require("path");
const {now, tell, withoutAgent} = require("./common.cjs");
const guard = require("./guard.cjs");
const {checksumOf} = require("./sources.cjs");

const DIRECTORY = process.env.LAILA_LAB_RUN_DIRECTORY;
const TIMEOUT = 120;

function fileOf({server, name}) {
  return path.join(DIRECTORY, `shadow-${checksumOf(`${guard.canonical(server)}/${name}`)}`);
}

const existing = (database) => (existsSync(fileOf(database)) ? readFileSync(fileOf(database), "utf8") : null);
exports.existing = existing;

// Returns the name of a database's shadow, which begins as a copy of `source`. `access` has the driver's file and its
// options. This blocks, because `MongoClient.db` is synchronous.
exports.shadowOf = function (database, access, source = database.name) {
  if (database.name.startsWith("laila_shadow_")) return database.name;
  if (existing(database) === null) {
    const shadow = `laila_shadow_${randomBytes(8).toString("hex")}`;
    const settings = JSON.stringify({
      ...access,
      shadow,
      source: {...database, name: source},
      file: fileOf(database),
      isOnTemporaryServer: database.server.split(",").every(guard.isTemporaryServer),
    });
    const options = {detached: true, stdio: "ignore", env: {...withoutAgent(), LAILA_LAB_KEEPER: settings}};
    guard.permitting(() => spawn(process.execPath, [path.join(__dirname, "keeper.cjs")], options)).unref();
    for (const deadline = now() + TIMEOUT; existing(database) === null && existsSync(DIRECTORY) && now() < deadline;) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
    }
  }
  if (!existing(database)) throw guard.refusal(`it uses the database ${database.name}, which could not be copied`);
  return existing(database);
};

exports.drop = async function (database) {
  const shadow = existing(database);
  rmSync(fileOf(database), {force: true});
  if (shadow) await tell("dropped", {shadow});
};
