// Keeps the isolated run from everything but its shadows, its own servers and its temporary directory.
// The kernel guards the files of native code (`laila_lab_races.launcher`); where it cannot, such code is refused.
// This protects from accidents; it is not a sandbox for hostile code.
"use strict";

const {AsyncLocalStorage} = require("async_hooks");
const childProcess = require("child_process");
const dgram = require("dgram");
const fs = require("fs");
const {isBuiltin, syncBuiltinESMExports} = require("module");
const net = require("net");
const os = require("os");
const path = require("path");
const url = require("url");
const workerThreads = require("worker_threads");
const {addressOf, wrap} = require("./common.cjs");
const {isLog, linesOf, pathOf, refusedList} = require("./files.cjs");
const {checksumOf} = require("./sources.cjs");

const DIRECTORY = process.env.LAILA_LAB_RUN_DIRECTORY;
const WRITABLE = process.env.LAILA_LAB_WRITABLE.split("\n");
const IS_CONFINED = Boolean(process.env.LAILA_LAB_CONFINED);
const COMPILED_CONFIGURATION = /\.[cm]?[jt]s\.timestamp-[\w-]+(\.mjs)?$/;
const RUNNER_PROGRAMS =
  /\/(vitest|tinypool|jest-worker|mongodb-memory-server-core)\/|(^|\/)(esbuild|find|mongod[\w.-]*)$/;
const ADDONS_WITH_SOCKETS = /query.engine|libpq|libsql|rdkafka|oracledb|zeromq|zmq|grpc|duckdb|odbc|couchbase/i;
// The addons of the runners and their compilers, and those that hash passwords.
const ADDONS_WITHOUT_DATA =
  /^(@(rollup|rolldown|swc|unrs|oxc-\w+)|fsevents|lightningcss[\w-]*|(@node-rs\/)?(bcrypt|argon2)[\w-]*)\//;
const CLASSES_WITH_FILES = {"node:sqlite": ["DatabaseSync", "Database"], "node:wasi": ["WASI"]};
// Patterns for the commands that reach beyond a shadow. In BSON, a type precedes the name of each field, and a length
// precedes each string and each document.
const MONGODB_OUTPUT = /(?:\x03\$merge|\x03\$out|\x02mapReduce)\0.*\x02db\0.{4}(?!laila_shadow_)/s;
const MONGODB_ADMINISTRATION = new RegExp(
  "(?:setParameter|configureFailPoint|fsync|applyOps|kill(?:Op|AllSessions)|(?:create|drop|update)(?:User|Role))\0" +
    "|\x02renameCollection\0(?!.{4}laila_shadow_[^\0]*\0\x02to\0.{4}laila_shadow_)",
  "s",
);
const MONGODB_COMPRESSED = 2012;
const AGENT_VARIABLES = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => /^(NODE_OPTIONS$|LAILA_LAB_)/.test(name)),
);
// These also work on a file that is open only for reading.
const METADATA_CHANGES = ["chmod", "chown", "utimes"];
// For each function of fs, the positions of the paths that it changes.
const FILE_CHANGES = {
  ...Object.fromEntries(
    "writeFile truncate mkdir mkdtemp rm rmdir unlink lchown lutimes".split(" ").map((name) => [name, [0]]),
  ),
  ...Object.fromEntries(METADATA_CHANGES.map((name) => [name, [0]])),
  ...{copyFile: [1], cp: [1], symlink: [1], link: [0, 1], rename: [0, 1]},
};
const {O_APPEND, O_CREAT, O_RDWR, O_WRONLY} = fs.constants;
const {nextTick} = process;
const ownServers = new Set();
const mongoServers = new Set();
let isPermitted = false;

// The request in progress, which has `obstacles`.
const current = new AsyncLocalStorage();

// Notes why something is stopped, and returns the error for its caller.
function refusal(reason, {isOfFile = false} = {}) {
  if (current.getStore()) current.getStore().obstacles.push(reason);
  else fs.appendFileSync(isOfFile ? refusedList(DIRECTORY) : path.join(DIRECTORY, "refused"), reason + "\n");
  return Object.assign(new Error(`laila lab has stopped a copy of the tests, because ${reason}`), {code: "EACCES"});
}

exports.refusedChanges = () => linesOf(refusedList(DIRECTORY));
exports.gaps = () => (IS_CONFINED ? [] : ["files"]);

// Returns the earlier refusals that concern some files. Without the kernel's guard, a refusal names only the code.
exports.refusalsOf = function (files) {
  const concerns = (reason, file) => reason.endsWith(` ${file}`) || !(IS_CONFINED || isLog(file));
  return exports.refusedChanges().filter((reason) => files.some((file) => concerns(reason, file)));
};

const connectsTo = (address) =>
  `it connects to ${address} (in the tests, mock that client, or use ioredis-mock in place of ioredis)`;

// Allows the connections and the programs that a function starts synchronously.
exports.permitting = function (start) {
  const before = isPermitted;
  isPermitted = true;
  try {
    return start();
  } finally {
    isPermitted = before;
  }
};

const canonical = (address) => address.replace(/^(127\.0\.0\.1|0\.0\.0\.0|\[?::1?\]?):/, "localhost:");

// Allows all connections to a server, because MongoDB's driver connects at any time. Each message is checked instead.
exports.allowMongoServer = (address) => mongoServers.add(canonical(address));

// Returns the file that marks a server as this run's own, as with mongodb-memory-server, for the run's other processes.
const markerOf = (address) => path.join(DIRECTORY, `mongod-${checksumOf(canonical(address))}`);
const isTemporaryServer = (address) => fs.existsSync(markerOf(address));

function noteTemporaryServer(child, words) {
  const valueAfter = (option) => words[words.indexOf(option) + 1];
  if (protectedPath(valueAfter("--dbpath"))) throw refusal("it starts mongod outside the temporary directory");
  if (!words.includes("--nounixsocket")) words.push("--nounixsocket"); // it would create that in /tmp
  const marker = markerOf(`localhost:${valueAfter("--port")}`);
  fs.writeFileSync(marker, "");
  child.once("exit", () => fs.rmSync(marker, {force: true}));
}

// Names the part of a message that could reach beyond a shadow; returns "" if there is none.
function beyondShadow(message) {
  const text = message.toString("latin1");
  const [, database = "admin"] = /\x02\$db\0.{4}([^\0]*)/s.exec(text) || [];
  if (message.length > 16 && message.readInt32LE?.(12) === MONGODB_COMPRESSED) return "the compression";
  const match = MONGODB_OUTPUT.exec(text) || (database === "admin" && MONGODB_ADMINISTRATION.exec(text));
  if (match) return `\`${/[$\w]+/.exec(match[0])[0]}\``;
  if (/^(laila_shadow_|admin$)/.test(database) || /^.{26}(sasl|authenticate)/s.test(text)) return "";
  return `the database \`${database}\``;
}

function isOwn(address) {
  return [...ownServers].some((server) => [server.address(), `localhost:${server.address()?.port}`].includes(address));
}

function guardSockets() {
  wrap(net.Server.prototype, "listen", function (listen, args) {
    ownServers.add(this.once("close", () => ownServers.delete(this)));
    return listen(...args);
  });
  wrap(net.Socket.prototype, "connect", function (connect, args) {
    const address = canonical(addressOf(args));
    if (mongoServers.has(address)) {
      if (isTemporaryServer(address)) return connect(...args);
      connect(...args); // first, because it resets `write`
      wrap(this, "write", (write, data) => {
        const part = beyondShadow(data[0]);
        if (!part) return write(...data);
        this.destroy(refusal(`${part} in one of its commands could reach beyond the temporary database`));
        return true; // otherwise the driver would wait for it to drain
      });
      return this;
    }
    if (!isPermitted && !isOwn(address)) {
      const error = refusal(connectsTo(address));
      this.connecting = true;
      nextTick(() => this.destroy(error));
      return this;
    }
    return connect(...args);
  });
  wrap(dgram.Socket.prototype, "send", (_, args) => fail(refusal("it sends a datagram with dgram"), args));
}

function fail(error, args) {
  if (typeof args.at(-1) !== "function") throw error;
  nextTick(args.at(-1), error);
}

// Whether jest 27 is asking another Node, which inherits the guard, for its features.
function isFeatureProbe([program, words, options]) {
  const environment = options?.env ?? process.env;
  const inheritsGuard = Object.entries(AGENT_VARIABLES).every(([name, value]) => environment[name] === value);
  return program === "node" && words?.[0] === "--eval" && inheritsGuard && !current.getStore();
}

function isInThisRun(pid) {
  const mark = `LAILA_LAB_ISOLATED=${AGENT_VARIABLES.LAILA_LAB_ISOLATED}\0`;
  try {
    return pid === process.pid || fs.readFileSync(`/proc/${pid}/environ`, "latin1").includes(mark);
  } catch {
    return false;
  }
}

function guardPrograms() {
  function check(start, args, words) {
    if (isPermitted || (!current.getStore() && words.some((word) => RUNNER_PROGRAMS.test(word)))) return start(...args);
    throw refusal(`it starts the program ${path.basename(words[0].split(" ")[0])}`);
  }

  wrap(childProcess.ChildProcess.prototype, "spawn", function (start, args) {
    const [{file, args: words}] = args;
    if (path.basename(file).startsWith("mongod") && words.includes("--dbpath") && !current.getStore()) {
      noteTemporaryServer(this, words);
    }
    return check(start, args, file === process.execPath ? words : [file]);
  });
  for (const name of ["spawnSync", "execSync", "execFileSync"]) {
    wrap(childProcess, name, (start, args) => (isFeatureProbe(args) ? start(...args) : check(start, args, [args[0]])));
  }
  wrap(process, "kill", (kill, [pid, signal]) => {
    if (signal !== 0 && !isInThisRun(pid)) throw refusal("it sends a signal to another process with process.kill");
    return kill(pid, signal);
  });
  workerThreads.Worker = new Proxy(workerThreads.Worker, {
    construct(Worker, [file, options = {}], subclass) {
      const given = options.env ?? process.env;
      const env = given === workerThreads.SHARE_ENV ? given : {...given, ...AGENT_VARIABLES};
      return Reflect.construct(Worker, [file, {...options, env}], subclass);
    },
  });
}

function guardNativeCode() {
  function refuse(name) {
    const reason = `it uses ${name}, whose files can be guarded only on Linux with Landlock and with python3 installed`;
    throw refusal(reason, {isOfFile: true});
  }

  wrap(process, "dlopen", (open, args) => {
    const addon = args[1].split("/node_modules/").at(-1);
    if (ADDONS_WITH_SOCKETS.test(addon)) throw refusal(`it loads ${addon}, whose connections the guard cannot see`);
    if (!IS_CONFINED && !ADDONS_WITHOUT_DATA.test(addon)) refuse(addon);
    return open(...args);
  });
  if (IS_CONFINED) return;
  if (`${process.execArgv} ${process.env.NODE_OPTIONS}`.includes("--localstorage-file")) refuse("localStorage");
  for (const [name, classes] of Object.entries(CLASSES_WITH_FILES)) {
    const builtin = isBuiltin?.(name) ? require(name) : {};
    for (const key of classes.filter((each) => each in builtin)) {
      builtin[key] = new Proxy(builtin[key], {construct: () => refuse(name)});
    }
  }
}

// Resolves the symbolic links in a path whose end need not exist.
function realPath(file, followsLast = true) {
  if (followsLast && fs.existsSync(file)) return fs.realpathSync(file);
  return path.join(realPath(path.dirname(file)), path.basename(file));
}

// Returns the absolute path of a file that must not change, and otherwise "".
function protectedPath(file, followsLast) {
  if (!(typeof file === "string" || Buffer.isBuffer(file) || file?.href)) return ""; // it is open already
  const absolute = realPath(path.resolve(file.href ? url.fileURLToPath(file.href) : String(file)), followsLast);
  const isWritable = WRITABLE.some((directory) => (absolute + path.sep).startsWith(directory + path.sep));
  return isWritable || absolute === os.devNull ? "" : absolute;
}

// Moves Vite's compiled configuration from the project to the run's directory. Returns any other path unchanged.
function divert(file) {
  const isDiverted = typeof file === "string" && COMPILED_CONFIGURATION.test(file) && protectedPath(file);
  return isDiverted ? path.join(DIRECTORY, path.basename(file)) : file;
}

// Returns an error unless a call may go on. What is written to a log is discarded.
function checkFiles(name, args) {
  args[0] = divert(args[0]);
  let positions = FILE_CHANGES[name];
  if (name === "open" || name === "appendFile") {
    const flags = name === "open" ? args[1] : "a";
    const has = (letters, bits) => (typeof flags === "string" ? letters.test(flags) : flags & bits);
    if (has(/a|^w$/, O_APPEND) && isLog(protectedPath(args[0]))) args[0] = os.devNull;
    positions = has(/[wa+]/, O_WRONLY | O_RDWR | O_CREAT) ? [0] : [];
  }
  const followsLast = !["unlink", "rm", "rename", "lchown", "lutimes"].includes(name);
  const file = positions.map((position) => protectedPath(args[position], followsLast)).find(Boolean);
  return file && !(name === "mkdir" && fs.existsSync(file)) && refusal(`it changes the file ${file}`, {isOfFile: true});
}

function guardFiles() {
  wrap(url, "pathToFileURL", (convert, [file, ...rest]) => convert(divert(file), ...rest));
  for (const name of [...Object.keys(FILE_CHANGES), "open", "appendFile"]) {
    const guarded = (refuse) => (change, args) => {
      const error = checkFiles(name, args);
      return error ? refuse(error, args) : change(...args);
    };
    wrap(fs, name, guarded(fail));
    wrap(fs, `${name}Sync`, guarded(fail));
    wrap(fs.promises, name, guarded(Promise.reject.bind(Promise)));
  }
}

function guardOpenFiles() {
  for (const name of METADATA_CHANGES) {
    const guarded = (change, args) => {
      const error = checkFiles(name, [pathOf(args[0])]);
      return error ? fail(error, args) : change(...args);
    };
    wrap(fs, `f${name}`, guarded);
    wrap(fs, `f${name}Sync`, guarded);
  }
  wrap(fs.promises, "open", async (open, args) => {
    const file = await open(...args);
    for (const name of METADATA_CHANGES) {
      wrap(file, name, (change, values) => {
        const error = checkFiles(name, [args[0]]);
        return error ? Promise.reject(error) : change(...values);
      });
    }
    return file;
  });
}

Object.assign(exports, {canonical, connectsTo, current, isTemporaryServer, refusal});

exports.install = function () {
  guardSockets();
  guardPrograms();
  guardFiles();
  guardOpenFiles();
  guardNativeCode();
  syncBuiltinESMExports();
};
