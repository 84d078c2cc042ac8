// Notes which requests the tests send and which servers and files each one uses, then starts the isolated run.
"use strict";

const {AsyncLocalStorage} = require("async_hooks");
const {spawnSync} = require("child_process");
const {appendFileSync, mkdtempSync, realpathSync} = require("fs");
const http = require("http");
const net = require("net");
const path = require("path");
const {addressOf, withoutAgent, wrap} = require("./common.cjs");
const {linesOf, watchOpenFiles} = require("./files.cjs");
const {routeOf} = require("./routes.cjs");

const DRIVER = /\/node_modules\/(pg|mongodb)\//;
let directory = process.env.LAILA_LAB_RUN_DIRECTORY;

function note(record) {
  try {
    appendFileSync(path.join(directory, "first-run"), JSON.stringify(record) + "\n");
  } catch {
    // The tests go on if the lab is gone.
  }
}

exports.records = () => linesOf(path.join(directory, "first-run")).map(JSON.parse);

function noteWhenAnswered(request, response, {servers = [], isInjected = false}) {
  const {method, url} = request;
  const changedFiles = watchOpenFiles();
  response.once("finish", () => {
    const route = routeOf(request, url);
    note({method, route, status: response.statusCode, servers: [...servers], files: changedFiles(), isInjected});
  });
}

function observeRequests() {
  const used = new AsyncLocalStorage();
  const addresses = new WeakMap();
  wrap(net.Socket.prototype, "connect", function (connect, args) {
    if (!DRIVER.test(new Error().stack)) addresses.set(this, addressOf(args));
    return connect(...args);
  });
  wrap(net.Socket.prototype, "write", function (write, args) {
    if (addresses.has(this)) used.getStore()?.add(addresses.get(this));
    return write(...args);
  });
  wrap(http.Server.prototype, "emit", (emit, args) => {
    if (args[0] !== "request") return emit(...args);
    const [, request, response] = args;
    const servers = new Set();
    wrap(request, "emit", (emitOnRequest, event) => used.run(servers, () => emitOnRequest(...event)));
    noteWhenAnswered(request, response, {servers});
    return used.run(servers, () => emit(...args));
  });
  // Fastify's `inject` gives its response a stream in the place of a connection.
  wrap(http.ServerResponse.prototype, "assignSocket", function (assign, [socket]) {
    if (!socket.server && this.req?.url) noteWhenAnswered(this.req, this, {isInjected: true});
    return assign(socket);
  });
}

// Returns the hook for the drivers.
exports.install = function (isRunner) {
  if (isRunner && !directory) {
    directory = mkdtempSync(path.join(realpathSync(path.dirname(process.env.LAILA_LAB_RACES)), "node-"));
    process.env.LAILA_LAB_RUN_DIRECTORY = directory;
    const command = [path.join(__dirname, "isolated-run.cjs"), ...process.execArgv, ...process.argv.slice(1)];
    const options = {
      cwd: process.cwd(),
      stdio: "inherit",
      env: {...withoutAgent(), LAILA_LAB_RUN_DIRECTORY: directory},
    };
    // This comes before a script such as `posttest` can stop the database server.
    process.on("exit", () => {
      options.env.LAILA_LAB_SECONDS = process.uptime();
      spawnSync(process.execPath, command, options);
    });
  }
  observeRequests();
  return (driver) => note({driver});
};
