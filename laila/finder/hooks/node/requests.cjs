// In the isolated run, delays the response to each request until the lab has raced it on the same server.
"use strict";

const {writeFileSync} = require("fs");
const http = require("http");
const path = require("path");
const {clearTimeout, setImmediate, setTimeout} = require("timers"); // bound now, because tests replace timers
const {inspect} = require("util");
const {Link, now, sleep, sqlstateOf, tell, unguardedSocket, wrap} = require("./common.cjs");
const firstRun = require("./first-run.cjs");
const {connectsTo, current, gaps, refusalsOf, refusedChanges} = require("./guard.cjs");
const restarts = require("./restarts.cjs");
const {hasRoute, routeOf, routesOf} = require("./routes.cjs");
const sources = require("./sources.cjs");

const {ClientRequest} = http; // bound now, because nock replaces it
const HEARTBEAT = path.join(process.env.LAILA_LAB_RUN_DIRECTORY, "heartbeat");
const WORKER_HEADER = "x-laila-lab-worker";
const KEPT = 20;
const MAX_BODY = 1 << 16;
const MAX_STATEMENT = 20000;
const QUIET = 0.005; // seconds without a statement after which a request's work is taken to be done
const LONGEST_AFTERMATH = 2; // seconds to wait for the rest of a request's work
const LONGEST_REQUEST = 20; // seconds after which a request is taken to wait for something that a copy has kept
const RUNNER_TIMER = /\/(jest-circus|jest-jasmine2|@vitest\/runner)\//;
const TEST_TIMEOUT = 60_000; // milliseconds
const earlier = new Map();
const workers = [];
const inProgress = new Set();
let realm = globalThis;
let count = 0;
let usualRequests;
let hasFailedCopy = false;
let hasAbandonedTransaction = false;
let needsRestart = false;

// Remembers the global object that jest has made for a test file, which only that file's modules can reach.
exports.noteRealm = (loadedFunction) => (realm = loadedFunction.constructor("return globalThis")());
exports.currentTrace = () => (current.getStore()?.isFinished ? undefined : current.getStore());

// Gives up on a copy that writes after its response, because that write would land in another trial.
exports.noteLateWrite = function () {
  if (current.getStore() instanceof Worker) current.getStore().obstacles.push("it writes long after its response");
};

// Returns the name of a test of vitest after those of its suites, as jest gives it. Two suites may have equal tests.
function fullNameOf(task) {
  if (!task || task.filepath) return "";
  return `${fullNameOf(task.suite)} ${task.name}`.trim();
}

function currentTest() {
  const {testPath, currentTestName} = realm.expect?.getState?.() || {};
  const vitest = globalThis.__vitest_worker__;
  const file = vitest?.filepath || testPath;
  const name = fullNameOf(vitest?.current) || currentTestName || "*";
  return file ? `${path.relative(process.cwd(), file)} › ${name}` : "";
}

// The statements of one request.
class Trace {
  constructor() {
    this.statements = [];
    this.obstacles = [];
    this.sites = [];
    this.awaited = new Map();
    this.pending = 0;
    this.isFinished = false;
    this.start = now();
    this.earlierRefusals = refusedChanges().length;
    this.queue = Promise.resolve();
  }

  async record(statement, details, call) {
    const sites = sources.ownSites();
    this.pending++;
    Object.assign(statement, {
      text: statement.text.slice(0, MAX_STATEMENT),
      protocol: details.database.protocol,
      stack: sources.linesOf(sites),
      digest: sources.checksumOf(inspect(details.parameters, {depth: 4})),
    });
    if (statement.writes) statement.callers = sources.callersOf(statement, details.update, this.layer());
    this.sites.push(...sites);
    // A statement that waits must not be overtaken by a later one.
    this.queue = this.queue.then(() => {
      this.statements.push(statement);
      return this.before(statement, details);
    });
    await this.queue;
    statement.start = now();
    try {
      // A driver's methods call each other, so they get no trace, but the guard must still reach the request.
      const result = await current.run({obstacles: this.obstacles, isFinished: true}, call);
      statement.rows = details.count(result);
      return result;
    } catch (error) {
      statement.sqlstate = sqlstateOf(error);
      throw error;
    } finally {
      statement.end = now();
      this.pending--;
    }
  }

  // Returns the value of `laila.lab.remote.calls.Layer`. Whatever runs before a request gets its route is middleware.
  layer() {
    return this.expectsRoute && !hasRoute(this.response.req) ? "middleware" : "view";
  }

  // Waits for the statements that the application does not await.
  async finish() {
    const deadline = now() + LONGEST_AFTERMATH;
    for (let seen = -1; (this.pending || seen < this.statements.length) && now() < deadline; await sleep(QUIET)) {
      seen = this.statements.length;
    }
    this.isFinished = true;
    this.obstacles.push(...refusedChanges().slice(this.earlierRefusals));
  }
}

// A request of the test.
class Observation extends Trace {
  constructor() {
    super();
    this.test = currentTest();
    this.isAnswered = false;
    this.obstaclesOfCopies = [];
  }

  // Gives up on this request and on the others in progress. One that an earlier test has left waiting is no obstacle,
  // as long as it does nothing.
  checkForOthers() {
    const test = currentTest();
    for (const other of inProgress) {
      if (other === this || !(other.test === test || other.isAnswered)) continue;
      let reason = "its test sends other requests at the same time";
      if (other.test !== this.test) reason = "a request of another test runs at the same time";
      for (const each of [this, other]) {
        each.obstacles.push(reason);
        each.obstaclesOfCopies.push(reason);
      }
    }
  }

  async before({writes}, {database, shadow}) {
    this.checkForOthers();
    if (!writes) return;
    if (this.link) {
      if (shadow !== this.shadow) this.obstacles.push(`it also uses a second database (${database.name})`);
      return;
    }
    this.shadow = shadow;
    this.link = new Link("write", {test: this.test, database, shadow});
    await this.link.serve();
  }

  // Returns why a request cannot be raced, or "".
  // A client that cannot connect here may only queue its commands, and SQLite opens a refused file for reading instead.
  // So the first run tells which servers and files a request needs.
  obstacleFor(method, route) {
    usualRequests ??= firstRun.records();
    const alike = usualRequests.filter((other) => other.method === method && other.route === route);
    const [server] = alike.flatMap(({servers}) => servers);
    if (server) this.obstacles.push(connectsTo(server));
    this.obstacles.push(...refusalsOf(alike.flatMap(({files}) => files)));
    return this.obstacles[0] || "";
  }

  async report(server, request, route, status) {
    this.isAnswered = true;
    this.checkForOthers();
    await this.finish();
    const exchange = {
      method: request.method,
      route,
      headers: Object.fromEntries(Object.entries(request.headers).map(([name, value]) => [name, String(value)])),
      body: Buffer.concat(request.chunks).toString("latin1", 0, MAX_BODY),
      response: {status, statements: this.statements},
      source_checksum: sources.checksumOfFiles(this.sites),
      obstacle: this.obstacleFor(request.method, route),
      is_repeated: restarts.noteRequest(this.test, request.method, route, status),
    };
    if (!this.link) return tell("read", {exchange});
    exchange.number = count++;
    earlier.set(exchange.number, request);
    earlier.delete(exchange.number - KEPT);
    this.link.send({result: exchange});
    if ((await this.link.serve()) !== "fork") return;
    this.link.send({result: now()});
    await this.link.serve(commandsFor(server, this.test, this.obstaclesOfCopies));
    if (needsRestart) await restarts.request();
  }
}

// A copy of a request; see `races.in_process.agents.ProcessCopy`.
class Worker extends Trace {
  async before({text, writes}) {
    if (!this.pauses || !(this.pausesAtReads || writes || /^commit/i.test(text))) return;
    await new Promise((resolve) => {
      this.goOn = resolve;
      this.stop("paused");
    });
  }

  resume(pauses) {
    if (this.state === "done") return;
    this.pauses = pauses;
    this.pausesAtReads = false;
    this.state = "running";
    this.stopped = new Promise((resolve) => {
      this.stop = (state) => {
        this.state = state;
        resolve();
      };
    });
    this.goOn?.();
  }

  async send(server, {method, url, headers, chunks, hasRoute: expectsRoute}, number) {
    this.expectsRoute = expectsRoute;
    const place = server.address();
    const address = typeof place === "string" ? {path: place} : {host: place?.address, port: place?.port};
    const options = {method, path: url, headers: {...headers, connection: "close", [WORKER_HEADER]: number}};
    try {
      const response = await new Promise((resolve, reject) => {
        const request = new ClientRequest({...options, createConnection: () => unguardedSocket(address)}, resolve);
        request.on("error", reject).end(Buffer.concat(chunks));
      });
      this.body = Buffer.concat(await response.toArray()).toString("latin1", 0, MAX_BODY);
      this.status = response.statusCode;
    } catch {
      this.status = 500;
    }
    await this.finish();
    const lastOfEachConnection = new Map(this.statements.map((statement) => [statement.connection, statement]));
    if ([...lastOfEachConnection.values()].some(({uncommitted}) => uncommitted)) hasAbandonedTransaction = true;
    if (this.status >= 500) hasFailedCopy = true;
    this.end = now();
    this.stop("done");
  }

  // Returns the lines of the statement or of the latest `await` for which it waits; none if it waits for a callback.
  stack() {
    const last = this.statements.at(-1);
    if (last && !last.end) return last.stack;
    return sources.linesOf([...this.awaited.values()].at(-1) ?? []);
  }

  async wait(seconds) {
    await Promise.race([this.stopped, sleep(seconds)]);
    const {state, statements, obstacles, status = 0, start, end, body, exception} = this;
    const last = statements.at(-1);
    const waited = last?.start && !last.end ? now() - last.start : 0;
    const response = state === "running" ? undefined : {status, statements, start, end, body, exception};
    const processor_time = process.cpuUsage().user / 1e6;
    return {state, statements: statements.length, waited, processor_time, obstacles, response};
  }
}

function commandsFor(server, test, obstacles) {
  return {
    enter: gaps,
    routes: ({request}) => routesOf(earlier.get(request).application),
    reset: () => writeFileSync(HEARTBEAT, "trial"),
    send({worker, request, pauses}) {
      workers[worker] = Object.assign(new Worker(), {obstacles});
      workers[worker].resume(pauses);
      workers[worker].send(server, earlier.get(request), worker);
    },
    pause({worker}) {
      Object.assign(workers[worker], {pauses: true, pausesAtReads: true});
    },
    resume: ({worker, pauses}) => workers[worker].resume(pauses),
    async wait({worker, seconds}) {
      const progress = await workers[worker].wait(seconds);
      if (currentTest() !== test) obstacles.push("its test did not wait for the response while it was raced");
      return progress;
    },
    stack: ({worker}) => workers[worker].stack(),
    async settle() {
      for (const worker of workers) worker.resume(false);
      await Promise.all(workers.map((worker) => worker.wait(LONGEST_AFTERMATH)));
      for (const worker of workers) worker.response?.destroy();
      const isSpoilt = hasAbandonedTransaction || workers.some(({state}) => state !== "done");
      needsRestart = isSpoilt && restarts.isPossible;
      return !needsRestart;
    },
  };
}

// Keeps a response from its client until `beforeEnd` has finished, while the application sees it as sent. The headers
// or the last chunk may be all that a test waits for, so while `mayBeRaced` is true, those are kept back too.
function holdResponse(response, mayBeRaced, beforeEnd) {
  const held = [];
  let timer;
  let ending;

  function release() {
    for (const send of held.splice(0)) send();
  }

  function hold(send) {
    if (!response.headersSent) response.writeHead(response.statusCode); // later middleware checks that
    // A stream of events may never end.
    if (!held.length) timer = setTimeout(release, 1000 * LONGEST_AFTERMATH).unref();
    held.push(send);
  }

  wrap(response, "flushHeaders", (flush) => (mayBeRaced() ? hold(flush) : flush()));
  wrap(response, "write", (write, [chunk, ...rest]) => {
    if (!mayBeRaced()) return write(chunk, ...rest);
    const callback = typeof rest.at(-1) === "function" && rest.pop();
    const copy = Buffer.from(chunk, ...rest);
    hold(() => write(copy));
    // Like a socket, this makes a fast producer pause; an endless one would never let the timer fire.
    setImmediate(() => {
      if (callback) callback();
      response.emit("drain");
    });
    return false;
  });
  wrap(response, "end", (end, args) => {
    hold(() => end(...args));
    clearTimeout(timer);
    // Without this, Fastify would call the handler although a hook has answered.
    Object.defineProperty(response, "writableEnded", {value: true, configurable: true});
    ending ??= beforeEnd();
    ending.then(release);
    return response;
  });
}

// Restarts the run if a request gets no answer, because a copy that has failed may not have released its lock.
function restartIfStuck(observation, response) {
  if (!(hasFailedCopy && restarts.isPossible)) return;
  const check = () => {
    if (inProgress.has(observation) && !response.headersSent) restarts.request();
  };
  setTimeout(check, 1000 * LONGEST_REQUEST).unref();
}

function observe(server, request, response) {
  const observation = new Observation();
  const saved = {method: request.method, url: request.url, headers: {...request.headers}, chunks: []};
  inProgress.add(observation);
  response.once("close", () => inProgress.delete(observation));
  observation.checkForOthers();
  restartIfStuck(observation, response);
  writeFileSync(HEARTBEAT, "request");
  wrap(request, "push", (push, args) => {
    if (args[0]) saved.chunks.push(args[0]);
    return push(...args);
  });
  const mayBeRaced = () => saved.method !== "GET" || Boolean(observation.link);
  holdResponse(response, mayBeRaced, async () => {
    saved.application = request.app;
    saved.hasRoute = hasRoute(request);
    const report = () => observation.report(server, saved, routeOf(request, saved.url), response.statusCode);
    await current.run(undefined, report).catch((error) => tell("problem", {text: `the agent raised ${error}`}));
    inProgress.delete(observation);
  });
  return observation;
}

// Ends a copy whose asynchronous handler throws. Express 4 would never answer, and the runner would end the test.
function answerUncaughtErrors() {
  wrap(process, "emit", (emit, args) => {
    const worker = current.getStore();
    if (!(worker instanceof Worker && ["unhandledRejection", "uncaughtException"].includes(args[0])))
      return emit(...args);
    worker.exception = `an unhandled ${args[1]?.constructor?.name}`;
    if (!worker.response.headersSent) worker.response.destroy();
    return true;
  });
}

// Extends the timeouts that tests set themselves. Otherwise the next test would change the shadow during a race.
function extendTimeouts() {
  wrap(globalThis, "setTimeout", (start, args) => {
    if (args[1] > 0 && !current.getStore() && RUNNER_TIMER.test(sources.caller()))
      args[1] = Math.max(args[1], TEST_TIMEOUT);
    return start(...args);
  });
}

exports.install = function () {
  extendTimeouts();
  sources.follow(exports.currentTrace);
  answerUncaughtErrors();
  wrap(http.Server.prototype, "emit", function (emit, args) {
    if (args[0] !== "request") return emit(...args);
    const [, request, response] = args;
    const trace = workers[request.headers[WORKER_HEADER]] || observe(this, request, response);
    trace.response = response;
    wrap(request, "emit", (emitOnRequest, event) => current.run(trace, () => emitOnRequest(...event)));
    return current.run(trace, () => emit(...args));
  });
};
