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
// An `await` may be some lines above the name of the function that it calls.
const CALL_LINES = 4;
const ROUTER = /\/node_modules\/(express|router|koa-compose|fastify)\//;
// The lines at which a middleware calls the next one.
const handovers = new Set();
const origins = new WeakMap();

function fileOf(site) {
  return (site.getFileName() || "").replace(/^file:\/\//, "");
}

function functionOf(site) {
  return `${fileOf(site)}:${site.getEnclosingLineNumber()}:${site.getEnclosingColumnNumber()}`;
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

// Whether a frame is a hook of Mongoose, which runs between the application's call and its statement.
function isMongooseHook(sites, at) {
  return [sites[at - 1], sites[at + 1]].some((site) => site && fileOf(site).includes("/node_modules/kareem/"));
}

// Removes the frames of middleware. One that awaits the next stays on the asynchronous stack, but the router does not.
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
  const inherited = origins.get(executionAsyncResource()) || [];
  const running = own.filter((site) => !site.isAsync());
  if (!running.length) return inherited;
  // After an `await`, the asynchronous stack lacks the callers that have only passed on the promise.
  const resumed = inherited.findLastIndex((site) => functionOf(site) === functionOf(running.at(-1)));
  return (resumed < 0 ? own : [...running, ...inherited.slice(resumed + 1)]).slice(0, MAX_LINES);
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
function lineOf(site) {
  const formatted = String(Error.prepareStackTrace?.(new Error(), [site]));
  const [, file = fileOf(site), line = site.getLineNumber()] =
    /[ (](?:file:\/\/)?(\/.*):(\d+):\d+\)?$/.exec(formatted) || [];
  return [path.relative(ROOT, file), Number(line), site.getFunctionName() || ""];
}

// Whether a line calls a function without naming it, as a wrapper does that gets its handler as a parameter.
function isWrapper([file, line], [, , callee]) {
  const source = path.resolve(ROOT, file);
  if (!existsSync(source)) return false;
  const call = readFileSync(source, "utf8").split("\n").slice(line - 1, line - 1 + CALL_LINES);
  return !callee || !call.some((text) => text.includes(callee.split(".").at(-1)));
}

// Returns the lines of some frames, without a wrapper around the route's handler, such as one that catches errors.
exports.linesOf = function (sites) {
  const lines = sites.map(lineOf);
  return lines.length > 1 && isWrapper(lines.at(-1), lines.at(-2)) ? lines.slice(0, -1) : lines;
};

exports.checksumOf = (text) => createHash("sha1").update(text).digest().readUInt32BE();

exports.checksumOfFiles = function (sites) {
  const files = [...new Set(sites.map(fileOf))].filter(existsSync).sort();
  return exports.checksumOf(files.map((file) => readFileSync(file, "utf8")).join());
};
