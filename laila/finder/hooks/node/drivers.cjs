// Leads pg and mongodb to the shadows, and records their statements. Knex, Sequelize, Mongoose and others use these.
"use strict";

const {AsyncResource} = require("async_hooks");
const {wrap} = require("./common.cjs");
const guard = require("./guard.cjs");
const requests = require("./requests.cjs");
const shadows = require("./shadows.cjs");
const {isMongoWrite, isSqlWrite, outputOf} = require("./writes.cjs");

const DATABASE_CHANGE =
  /^\s*(create|drop)\s+database\s+(?:if\s+exists\s+)?"?([\w-]+)"?(?:.*\btemplate[\s=]+"?([\w-]+))?/is;
const DATABASE_SETTING = /^\s*alter\s+database\s+"?([\w-]+)"?\s+(set\s[^;]*)[\s;]*$/i;
// The statements that change the whole server. Unlike `races.shadows.postgres`, the guard here also sees migrations,
// so it allows a GRANT within the database.
const SERVER_STATEMENTS = [
  /(?:create|alter|drop)\s+(?:database|role|user|group|system|tablespace|subscription)\b/,
  /(?:grant|revoke)\s(?:(?![^;]*\son\s)|[^;]*\son\s+(?:database|tablespace|parameter)\s)/,
  /(?:reassign|drop)\s+owned\b/,
  /copy\s[^;]*\s(?:to\s*'|program\s)/,
];
const SERVER_CHANGE = new RegExp(
  String.raw`(?:^|[;\n]|\*/|\b(?:begin|then|else)\s)\s*(${SERVER_STATEMENTS.map(({source}) => source).join("|")})` +
    "|(pg_(?:terminate|cancel)_backend|lo_export)",
  "i",
);
const MAX_QUOTE = 60;
const MONGODB_METHODS = {
  FIND: ["findOne", "countDocuments", "estimatedDocumentCount", "count", "distinct"],
  INSERT: ["insertOne", "insertMany", "insert"],
  UPDATE: ["updateOne", "updateMany", "update", "replaceOne", "findOneAndUpdate", "findOneAndReplace", "findAndModify"],
  DELETE: ["deleteOne", "deleteMany", "remove", "findOneAndDelete"],
  BULKWRITE: ["bulkWrite"],
};
const numbers = new WeakMap();
let connections = 0;

function numberOf(connection) {
  if (!numbers.has(connection)) numbers.set(connection, ++connections);
  return numbers.get(connection);
}

// Calls `run(call)`, where `call` returns a promise even if the caller has passed a callback.
function withPromise(original, args, run) {
  if (typeof args.at(-1) !== "function") return run(async () => original(...args));
  const callback = args.pop();
  const call = () =>
    new Promise((resolve, reject) => original(...args, (error, result) => (error ? reject(error) : resolve(result))));
  run(call).then((result) => callback(null, result), callback);
}

// -- pg

function hookPostgres({Client, Pool}, driver) {
  const clients = new WeakMap();

  wrap(Client.prototype, "connect", function (connect, args) {
    const {host, port, user, password, ssl, database: name} = this;
    const database = {protocol: "PostgreSQL", server: `${host}:${port}`, name, library: "SQL"};
    const access = {driver, options: {host, port, user, password, ssl}};
    return withPromise(connect, args, async (call) => {
      this.database = this.connectionParameters.database = shadows.shadowOf(database, access);
      clients.set(this, {database, access, shadow: this.database});
      return guard.permitting(call);
    });
  });
  wrap(Pool.prototype, "connect", function (connect, [callback]) {
    if (requests.currentTrace()) this.options.max = Math.max(this.options.max, 2); // two copies must overlap
    // A pool calls back in the context of the request that has released a connection.
    return connect(callback && AsyncResource.bind(callback));
  });
  wrap(Client.prototype, "query", function (query, args) {
    const client = clients.get(this);
    const text = String(args[0]?.text ?? args[0]);
    const [, altered, setting] = DATABASE_SETTING.exec(text) || [];
    if (altered && client) {
      const shadow = shadows.shadowOf({...client.database, name: altered}, client.access);
      return query(`ALTER DATABASE ${shadow} ${setting}`, ...args.slice(1));
    }
    if (SERVER_CHANGE.test(text)) return withPromise(query, args, () => changeServer(client, text));
    if (!client || args[0]?.submit || args[0]?.callback) return query(...args);
    const trace = requests.currentTrace();
    if (/^\s*(begin|start)\b/i.test(text)) client.transaction ??= {trace};
    if (trace && client.transaction && !client.transaction.trace) {
      trace.obstacles.push("it runs in a transaction of its test, which the lab supports only in Python");
    }
    if (/(^|;)\s*(commit|end|rollback)(\s+(work|transaction))?[\s;]*$/i.test(text)) client.transaction = null;
    const writes = isSqlWrite(text);
    if (!trace && writes) requests.noteLateWrite();
    if (!trace) return query(...args);
    const statement = {text, writes, connection: numberOf(this), uncommitted: Boolean(client.transaction)};
    const details = {...client, count: (result) => result.rowCount, parameters: args};
    return withPromise(query, args, (call) => trace.record(statement, details, call));
  });
}

// Applies CREATE and DROP DATABASE to shadows, since many suites have a database for each file. Refuses other changes.
async function changeServer({database, access}, text) {
  const [, verb, name, template = "template1"] = DATABASE_CHANGE.exec(text) || [];
  if (!verb || guard.current.getStore()) {
    const [, statement, routine] = SERVER_CHANGE.exec(text); // the rest of the text may have a password
    const words = (statement ?? routine).trim().replace(/\s+/g, " ").slice(0, MAX_QUOTE);
    throw guard.refusal(`it changes the database server with \`${words}\` (leave that statement out of the tests)`);
  }
  await shadows.drop({...database, name});
  if (verb.toLowerCase() === "create") {
    const source = shadows.existing({...database, name: template}) || template.replace(/^template0$/, "template1");
    shadows.shadowOf({...database, name}, access, source);
  }
  return {command: verb.toUpperCase(), rows: [], fields: []};
}

// -- mongodb

const mongoDatabases = new Map();

function hookMongo({MongoClient, Collection, ClientSession}, driver) {
  const urlOf = (client) => /^[^/]*\/\/(?:[^/]*@)?(?<hosts>[^/?]*)\/?(?<name>[^?]*)/.exec(client.s.url).groups;

  function allowServers(client) {
    for (const host of urlOf(client).hosts.split(",")) {
      guard.allowMongoServer(/:\d+$/.test(host) ? host : `${host}:27017`);
    }
  }

  wrap(MongoClient.prototype, "connect", function (connect, args) {
    allowServers(this);
    return connect(...args);
  });
  wrap(MongoClient.prototype, "db", function (open, [given, ...rest]) {
    const name = given || this.s.options.dbName || urlOf(this).name || "test";
    allowServers(this);
    if (/^(admin$|laila_shadow_)/.test(name)) return open(name, ...rest);
    const database = {protocol: "MongoDB", server: urlOf(this).hosts, name, library: "MongoDB"};
    const {username, password, source} = this.options?.credentials || {};
    const login = username ? {auth: {username, password}, authSource: source} : {};
    const options = {url: this.s.url, ...(this.options ? login : {useUnifiedTopology: true})};
    const shadow = shadows.shadowOf(database, {driver, options});
    mongoDatabases.set(shadow, {database, shadow});
    return open(shadow, ...rest);
  });
  wrap(MongoClient.prototype, "bulkWrite", () =>
    Promise.reject(guard.refusal("it writes to databases by name, with MongoClient.bulkWrite")),
  );
  for (const [verb, methods] of Object.entries(MONGODB_METHODS)) {
    for (const method of methods) {
      wrap(Collection.prototype, method, function (original, args) {
        return recordCommand(this, verb, [...args], original, args);
      });
    }
  }
  for (const method of ["find", "aggregate"]) {
    wrap(Collection.prototype, method, function (open, args) {
      const traced = (cursor) => {
        if (cursor?.toArray) wrap(cursor, "toArray", (read, rest) => recordCommand(this, "FIND", args, read, rest));
        return cursor;
      };
      const callback = typeof args.at(-1) === "function" && args.pop();
      return callback ? open(...args, (error, cursor) => callback(error, traced(cursor))) : traced(open(...args));
    });
  }
  for (const [method, text] of Object.entries({commitTransaction: "COMMIT", abortTransaction: "ROLLBACK"})) {
    wrap(ClientSession?.prototype || {}, method, function (end, args) {
      const trace = requests.currentTrace();
      const details = {database: {protocol: "MongoDB"}, count: () => null};
      if (!trace) return end(...args);
      return withPromise(end, args, (call) => trace.record({text, connection: numberOf(this)}, details, call));
    });
  }
}

function recordCommand(collection, verb, command, original, args) {
  const trace = requests.currentTrace();
  const place = mongoDatabases.get(collection.namespace.split(".")[0]);
  const pipeline = verb === "FIND" && Array.isArray(command[0]) ? command[0] : [];
  const output = outputOf(pipeline);
  const writes = isMongoWrite(verb, pipeline);
  if (!trace && writes) requests.noteLateWrite();
  if (!trace || !place) return original(...args);
  const session = command.find((argument) => argument?.session?.inTransaction?.())?.session;
  const statement = {
    text: output ? "AGGREGATE" : verb,
    writes,
    collection: output ?? collection.collectionName,
    shape: verb === "INSERT" ? "" : Object.keys(command[0] ?? {}).join(),
    connection: numberOf(session || trace),
    uncommitted: Boolean(session),
  };
  const parameters = verb === "INSERT" ? {...command[0], _id: null} : command[0];
  const details = {...place, count: output || verb === "BULKWRITE" ? () => null : countOf, parameters};
  if (verb === "UPDATE") details.update = command[1];
  return withPromise(original, args, (call) => trace.record(statement, details, call));
}

function countOf(result) {
  if (result === null || result === undefined) return 0;
  if (typeof result === "number" || Array.isArray(result)) return result.length ?? result;
  if ("matchedCount" in result) return result.matchedCount + (result.upsertedCount || 0);
  return result.deletedCount ?? result.lastErrorObject?.n ?? result.result?.n ?? 1;
}

exports.hook = function (name, exported, driver) {
  requests.noteRealm(exported.Client?.prototype.query || exported.MongoClient.prototype.db);
  (name === "pg" ? hookPostgres : hookMongo)(exported, driver);
};
