// Finds the application's line behind a statement.
//
// By the time a driver is called, a query builder has lost the caller's stack. So each promise, timer and tick of a
// request remembers the application's frames that have created it, or else inherits those of its own creator.
"use strict";

const {createHook, executionAsyncResource} = require("async_hooks");
const {createHash} = require("crypto");
const {existsSync, readFileSync} = require("fs");
const path = require("path");
const {inspect} = require("util");

const ROOT = process.env.LAILA_LAB_RACES_ROOT || process.cwd();
const DEPTH = 40;
const MAX_LINES = 12;
// An `await` may be some lines above the name of the function that it calls.
const CALL_LINES = 4;
const COLUMN_OF_ANY_TABLE = /^id$|_at$|[a-z]At$/;
const ROUTER = /\/node_modules\/(express|router|koa-compose|fastify)\//;
// The lines at which a middleware calls the next one.
const handovers = new Set();
const origins = new WeakMap();
const awaitedBy = new Map();
// For targets before ES2017, TypeScript turns the body of an async function into an anonymous generator, and writes the
// helper that runs it to the top of the file.
const AWAITER = "__awaiter";
// The first and the last line of that helper, by file.
const awaiterLines = new Map();
// A frame of each such async function, by the line in which its generator begins.
const asyncFunctions = new Map();
const AT_HEAD = {getLineNumber: "getEnclosingLineNumber", getColumnNumber: "getEnclosingColumnNumber"};

function fileOf(site) {
  return (site.getFileName() || "").replace(/^file:\/\//, "");
}

const placeOf = (site) => `${fileOf(site)}:${site.getLineNumber()}`;
const asWritten = (site) => asyncFunctions.get(`${fileOf(site)}:${site.getEnclosingLineNumber()}`) ?? site;

function functionOf(frame) {
  const site = asWritten(frame);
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

// Removes the frames of TypeScript's helper, and leaves one for each async function: its generator, or else its head.
function withoutAwaiters(sites) {
  const isAwaiter = (site) => site?.getFunctionName()?.endsWith(AWAITER);
  sites.forEach((site, at) => {
    const executor = sites[at - 2]; // of the helper's promise; it is at its last statement
    if (isAwaiter(site) && executor && sites[at - 1].isConstructor() && fileOf(executor) === fileOf(site)) {
      awaiterLines.set(fileOf(site), [site.getEnclosingLineNumber(), executor.getLineNumber()]);
    }
  });
  return sites.flatMap((site, at) => {
    const [first, last] = awaiterLines.get(fileOf(site)) ?? [];
    if (isAwaiter(site) || (first <= site.getLineNumber() && site.getLineNumber() <= last)) return [];
    if (!isAwaiter(sites[at - 1])) return [site];
    asyncFunctions.set(placeOf(site), site);
    const isRunning = sites.slice(0, at).some((inner) => functionOf(inner) === functionOf(site));
    return isRunning ? [] : [new Proxy(site, {get: (_, name) => site[AT_HEAD[name] ?? name]?.bind(site)})];
  });
}

// Removes the frames of middleware. One that awaits the next stays on the asynchronous stack, but the router does not.
function withoutMiddleware(sites) {
  sites.forEach((site, at) => {
    if (at && isOwn(site) && ROUTER.test(fileOf(sites[at - 1]))) handovers.add(placeOf(site));
  });
  const innermost = sites.findIndex(isOwn);
  const end = sites.findIndex((site, at) => at > innermost && handovers.has(placeOf(site)));
  return end < 0 ? sites : sites.slice(0, end);
}

// Returns the application's frames that have led to the current code, including those that await it.
exports.ownSites = function () {
  const sites = withoutMiddleware(withoutAwaiters(stack()));
  const own = sites.filter((site, at) => isOwn(site) && !isMongooseHook(sites, at));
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

// Follows the code of each request. `traceOf` returns the current one, whose map `awaited` gets the frames of each
// pending promise that the application has made itself, as it does with every `await`.
exports.follow = function (traceOf) {
  function init(id, type, _trigger, resource) {
    const trace = traceOf();
    if (!trace) return;
    const sites = exports.ownSites();
    const isInherited = !sites.length || sites === origins.get(executionAsyncResource());
    origins.set(resource, sites);
    if (type === "PROMISE" && !isInherited) {
      trace.awaited.set(id, sites);
      awaitedBy.set(id, trace.awaited);
    }
  }

  function promiseResolve(id) {
    awaitedBy.get(id)?.delete(id);
    awaitedBy.delete(id);
  }

  createHook({init, promiseResolve}).enable();
};

// Returns the name of the innermost function. An anonymous callback takes that of the caller that has passed it on.
function nameOf([site, ...callers]) {
  const start = `${fileOf(site)}:${asWritten(site).getEnclosingLineNumber()}`;
  const owner = callers.findIndex((caller) => placeOf(caller) === start);
  return asWritten(site).getFunctionName() || (owner < 0 ? "" : nameOf(callers.slice(owner)));
}

// Returns the file, the line and the function. Only the runner's formatter of stacks knows its source maps.
function lineOf(site, at, sites) {
  const formatted = String(Error.prepareStackTrace?.(new Error(), [site]));
  const [, file = fileOf(site), line = site.getLineNumber()] =
    /[ (](?:file:\/\/)?(\/.*):(\d+):\d+\)?$/.exec(formatted) || [];
  return [path.relative(ROOT, file), Number(line), nameOf(sites.slice(at))];
}

// Returns the lines of a source file up to the end of the call in some line; none if there is no such file.
function sourceUpTo(file, line) {
  const source = path.resolve(ROOT, file);
  return existsSync(source) ? readFileSync(source, "utf8").split("\n", line - 1 + CALL_LINES) : [];
}

// Whether a line calls a function without naming it, as a wrapper does that gets its handler as a parameter.
function isWrapper([file, line], [, , callee]) {
  const call = sourceUpTo(file, line).slice(line - 1);
  if (!call.length) return false;
  return !callee || !call.some((text) => text.includes(callee.split(".").at(-1)));
}

// Returns the lines of some frames, without a wrapper around the route's handler, such as one that catches errors.
exports.linesOf = function (sites) {
  const lines = sites.map(lineOf);
  return lines.length > 1 && isWrapper(lines.at(-1), lines.at(-2)) ? lines.slice(0, -1) : lines;
};

// Returns the names by which code may refer to the data of a write: the columns of an update, or else the table.
function namesOfData({text, collection}, update) {
  const sql = text.replaceAll('"', "");
  const assignments = collection ? inspect(update ?? {}) : /^\s*update\s.*?\sset\s(.*?)(\swhere\s|$)/is.exec(sql)?.[1];
  const columns = assignments?.match(/(?<![$\w])[a-z]\w*(?=\s*[=:])/gi);
  const table = collection || /\b(?:into|from)\s+(?:\w+\.)?(\w+)/i.exec(sql)?.[1] || "";
  return (columns ?? [table.replace(/(ie|e)?s$/, "")]).filter((name) => !COLUMN_OF_ANY_TABLE.test(name));
}

// Whether code has a name as whole words, in any case and in either number. `update` does not mention a column `up`.
function mentions(code, name) {
  const words = code.replace(/(?<=[a-z])(?=[A-Z])|\W+/g, "_");
  const letters = name.match(/[a-z\d]/gi) ?? [];
  return new RegExp(`_${letters.join("_?")}(?:i?es|[sey])?_`, "i").test(`_${words}_`);
}

// Whether a function leaves the choice of the data to its callers. Its text is found by its name and indentation.
function isGeneric([file, line, name], names) {
  const indentOf = (text) => text.search(/\S|$/);
  const source = sourceUpTo(file, line);
  const ownName = name.split(".").at(-1);
  const isHead = (text) => text.split(/[^\w$]+/).includes(ownName) && /=>|[{(]\s*$/.test(text);
  const start = source.slice(0, line).findLastIndex(isHead);
  if (!ownName || start < 0 || !names.length) return false;
  const end = source.findIndex((text, at) => at >= line && indentOf(text) <= indentOf(source[start]));
  const body = source.slice(start, end < 0 ? undefined : end).join(" ");
  return !names.some((each) => mentions(body, each));
}

// Returns the fields of `laila.lab.remote.calls.Caller` for each line of a write. Only MongoDB has an `update`.
exports.callersOf = function (statement, update, layer) {
  const names = namesOfData(statement, update);
  return statement.stack.map((line) => [line, isGeneric(line, names), false, layer]);
};

exports.checksumOf = (text) => createHash("sha1").update(text).digest().readUInt32BE();

exports.checksumOfFiles = function (sites) {
  const files = [...new Set(sites.map(fileOf))].filter(existsSync).sort();
  return exports.checksumOf(files.map((file) => readFileSync(file, "utf8")).join());
};
