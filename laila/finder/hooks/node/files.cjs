// Which files the isolated run may change, and which it has tried to change.
"use strict";

const {existsSync, readdirSync, readFileSync, readlinkSync, realpathSync, statSync} = require("fs");
const os = require("os");
const path = require("path");

// Applications keep data in node_modules/.cache too, so only the directories of known tools are writable.
const TOOLS = ["@babel", "jiti", "mongodb-memory-server", "vite", "vitest"];
const CACHES = [".vite", ".vite-temp", ".vitest", ...TOOLS.map((name) => `.cache/${name}`)];
const DESCRIPTORS = "/proc/self/fd";

exports.jestCache = () => path.join(os.tmpdir(), `jest_${process.getuid().toString(36)}`);

// Returns the directories in which the first run has cached transformed sources and the like.
exports.runnerCaches = function () {
  const userCache = process.env.XDG_CACHE_HOME || `${process.env.HOME}/.cache`;
  const caches = [exports.jestCache(), path.join(userCache, `swc-native-${process.getuid()}`)];
  for (let folder = process.cwd(); ; folder = path.dirname(folder)) {
    caches.push(...CACHES.map((name) => path.join(folder, "node_modules", name)));
    if (folder === path.sep) return caches.filter(existsSync).map((cache) => realpathSync(cache));
  }
};

// Returns the lines of a file, or none if it does not exist.
exports.linesOf = (file) => (existsSync(file) ? readFileSync(file, "utf8").split("\n").slice(0, -1) : []);

// Returns the path of the list of refused changes whose request is unknown, as in an addon or in a worker thread.
exports.refusedList = (directory) => path.join(directory, "refused-files");

exports.isLog = (file) => /\blogs?\b/.test(file);

// Returns the path of an open file; undefined for a pipe, or if the system does not tell.
exports.pathOf = function (descriptor) {
  const link = path.join(DESCRIPTORS, String(descriptor));
  const file = existsSync(link) ? readlinkSync(link) : "";
  return path.isAbsolute(file) ? file : undefined;
};

function versionsOfOpenFiles() {
  const versions = new Map();
  for (const number of existsSync(DESCRIPTORS) ? readdirSync(DESCRIPTORS) : []) {
    const link = path.join(DESCRIPTORS, number);
    try {
      const status = statSync(link);
      const isStandardStream = Number(number) <= 2;
      if (status.isFile() && !isStandardStream) versions.set(readlinkSync(link), `${status.mtimeMs} ${status.size}`);
    } catch {
      // It has been closed meanwhile.
    }
  }
  return versions;
}

// Returns a function that lists the open files of this process that have changed since this call.
exports.watchOpenFiles = function () {
  const before = versionsOfOpenFiles();
  return () => [...versionsOfOpenFiles()].flatMap(([file, version]) => (before.get(file) === version ? [] : [file]));
};
