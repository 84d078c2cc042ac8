// A program that runs the lab's statements on a shadow database, with the project's own driver and credentials.
// It removes the database as soon as its link closes, so also when the lab is interrupted or killed.
"use strict";

const fs = require("fs");
const {Link} = require("./common.cjs");

const {driver, options, shadow, source, file, isOnTemporaryServer} = JSON.parse(process.env.LAILA_LAB_KEEPER);
const connections = new Map();
let removal = null;
let isReady = false;

async function connectToPostgres(database) {
  const client = new (require(driver).Client)({...options, database, types: {getTypeParser: () => String}});
  await client.on("error", () => {}).connect();
  return {execute: async (text) => (await client.query({text, rowMode: "array"})).rows, close: () => client.end()};
}

function connect(database) {
  if (source.protocol === "PostgreSQL") return connectToPostgres(database);
  return require("./mongodb-keeper.cjs").connect(require(driver), options, database, shadow);
}

async function disconnect(database) {
  await connections.get(database)?.close();
  connections.delete(database);
}

function announce(name) {
  fs.writeFileSync(`${file}.${shadow}`, name);
  fs.renameSync(`${file}.${shadow}`, file);
}

const commands = {
  async query({database, statements}) {
    if (!connections.has(database)) connections.set(database, await connect(database));
    const results = [];
    for (const statement of statements) results.push(await connections.get(database).execute(statement));
    return results;
  },
  async query_once({database, statements}) {
    const {execute, close} = await connect(database);
    return Promise.all(statements.map(execute)).finally(close);
  },
  at_exit(message) {
    removal = message;
  },
  async ready() {
    if (source.name !== removal.database) await disconnect(source.name);
    announce(shadow);
    isReady = true;
  },
  async remove() {
    if (isOnTemporaryServer) return; // the tests may have stopped it already, and its files are removed anyway
    const message = removal;
    removal = null;
    await disconnect(shadow);
    if (message) await commands.query(message);
  },
};

new Link("keeper", {shadow, directory: "", source})
  .serve(commands)
  .then(commands.remove)
  .finally(() => isReady || announce(""))
  .finally(() => process.exit());
