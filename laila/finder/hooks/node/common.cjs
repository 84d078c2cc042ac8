// The link to the lab, and helpers for all parts of the agent. `races.in_process.messages` defines the messages.
"use strict";

const net = require("net");
const {setTimeout} = require("timers"); // bound now, because tests replace timers, and the guard replaces `connect`

const {connect} = net.Socket.prototype;
const {bigint: nanoseconds} = process.hrtime;
const ENVIRONMENT = {...process.env};

exports.now = () => Number(nanoseconds()) / 1e9;
exports.sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, 1000 * seconds));
exports.unguardedSocket = (options) => connect.call(new net.Socket(), options);

// The environment for one of the agent's own programs, which must not load the agent again.
exports.withoutAgent = () => ({...ENVIRONMENT, NODE_OPTIONS: "", LAILA_LAB_NODE_OPTIONS: ENVIRONMENT.NODE_OPTIONS});

// Replaces a function with a wrapper, which gets the original, bound to `this`, and the arguments.
exports.wrap = function (owner, name, wrapper) {
  if (typeof owner[name] !== "function") return;
  owner[name] = new Proxy(owner[name], {
    apply: (original, self, args) => wrapper.call(self, original.bind(self), args),
  });
};

// Returns `host:port` or a path for the arguments of `Socket.connect`.
exports.addressOf = function (args) {
  const [first, second] = Array.isArray(args[0]) ? args[0] : args;
  if (typeof first === "object") return first.path || `${first.host || "localhost"}:${first.port}`;
  return Number.isNaN(Number(first)) ? first : `${typeof second === "string" ? second : "localhost"}:${first}`;
};

class Link {
  constructor(kind, fields) {
    this.socket = exports.unguardedSocket({path: ENVIRONMENT.LAILA_LAB_RACES}).setEncoding("utf8");
    this.socket.on("error", () => {}); // then there is no further command
    this.chunks = this.socket[Symbol.asyncIterator]();
    this.send({kind, process: Number(ENVIRONMENT.LAILA_LAB_ISOLATED || process.pid), ...fields});
  }

  send(message) {
    this.socket.write(JSON.stringify(message) + "\n");
  }

  async receive() {
    let line = "";
    while (!line.endsWith("\n")) {
      const {value, done} = await this.chunks.next().catch(() => ({done: true}));
      if (done) return null;
      line += value;
    }
    return JSON.parse(line);
  }

  // Answers these commands. Returns the name of the first other one, or "" when the lab hangs up.
  async serve(commands = {}) {
    for (let message = await this.receive(); message; message = await this.receive()) {
      if (!commands[message.do]) return message.do;
      try {
        this.send({result: await commands[message.do](message)});
      } catch (error) {
        this.send({error: String(error.message || error.code), sqlstate: exports.sqlstateOf(error)});
      }
    }
    return "";
  }
}

const MONGODB_ERRORS = {13: "42501", 112: "40001", 11000: "23505"};

exports.sqlstateOf = (error) =>
  MONGODB_ERRORS[error.code] || (/^\w{5}$/.test(error.code) ? String(error.code) : "HY000");
exports.Link = Link;
exports.tell = (kind, fields) => new Link(kind, fields).serve();
