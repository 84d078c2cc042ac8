// Finds the application's line behind a statement.
//
// By the time a driver is called, a query builder has lost the caller's stack. So each promise, timer and tick of a
// request remembers the application's frames that have created it, or else inherits those of its own creator.
"use strict";

const {createHook, executionAsyncResource} = require("async_hooks");
const {createHash} = require("crypto");
const {existsSync, readFileSync} = require("fs");
const path = require("path");

const ROOT = process.env.LAILA_LAB_RACES_ROOT || process.cwd();
const DEPTH = 40;
const MAX_LINES = 12;
const ROUTER = /\/node_modules\/(express|router|koa-compose|fastify)\//;
// The lines at which a middleware calls the next one.
const handovers = new Set();
const origins = new WeakMap();

function fileOf(site) {
  return (site.getFileName() || "").replace(/^file:\/\//, "");
}

function isOwn(site) {
  const file = fileOf(site);
  return path.isAbsolute(file) && !file.includes("/node_modules/") && !file.startsWith(__dirname);
}

function stack() {
  const {prepareStackTrace, stackTraceLimit} = Error;
  Object.assign(Error, {prepareStackTrace: (_, sites) => sites, stackTraceLimit: DEPTH});
  try {
    return new Error().stack;
  } finally {
    Object.assign(Error, {prepareStackTrace, stackTraceLimit});
  }
}

// A hook of Mongoose runs between the application's call and its statement.
function isMongooseHook(sites, at) {
  return [sites[at - 1], sites[at + 1]].some((site) => site && fileOf(site).includes("/node_modules/kareem/"));
}

// A middleware that awaits the next one stays on the asynchronous stack, but the router between the two does not.
function withoutMiddleware(sites) {
  const placeOf = (site) => `${fileOf(site)}:${site.getLineNumber()}`;
  sites.forEach((site, at) => {
    if (at && isOwn(site) && ROUTER.test(fileOf(sites[at - 1]))) handovers.add(placeOf(site));
  });
  const innermost = sites.findIndex(isOwn);
  const end = sites.findIndex((site, at) => at > innermost && handovers.has(placeOf(site)));
  return end < 0 ? sites : sites.slice(0, end);
}

// Returns the application's frames that have led to the current code, including those that await it.
exports.ownSites = function () {
  const own = withoutMiddleware(stack()).filter((site, at, sites) => isOwn(site) && !isMongooseHook(sites, at));
  return own.length && !own[0].isAsync() ? own.slice(0, MAX_LINES) : origins.get(executionAsyncResource()) || [];
};

// Returns the file of the code that has called the agent.
exports.caller = () =>
  stack()
    .map(fileOf)
    .find((file) => file && !file.startsWith(__dirname)) || "";

exports.followWhile = function (isWanted) {
  const init = (_id, _type, _trigger, resource) => isWanted() && origins.set(resource, exports.ownSites());
  createHook({init}).enable();
};

// Returns the file, the line and the function. Only the runner's formatter of stacks knows its source maps.
exports.lineOf = function (site) {
  const formatted = String(Error.prepareStackTrace?.(new Error(), [site]));
  const [, file = fileOf(site), line = site.getLineNumber()] =
    /[ (](?:file:\/\/)?(\/.*):(\d+):\d+\)?$/.exec(formatted) || [];
  return [path.relative(ROOT, file), Number(line), site.getFunctionName() || ""];
};

exports.checksumOf = (text) => createHash("sha1").update(text).digest().readUInt32BE();

exports.checksumOfFiles = function (sites) {
  const files = [...new Set(sites.map(fileOf))].filter(existsSync).sort();
  return exports.checksumOf(files.map((file) => readFileSync(file, "utf8")).join());
};
