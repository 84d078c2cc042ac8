// The functions that `races.shadows.mongodb` calls. Each returns rows of strings.
"use strict";

const {createHash} = require("crypto");

const NAMESPACE_NOT_FOUND = 26;
// Documents by checksum, with their exact types. Old drivers have no extended JSON, so they stay in this process.
const remembered = new Map();

function asJson(value) {
  return JSON.stringify(value, function (key, converted) {
    const type = this[key]?._bsontype;
    return type === "Long" || type === "Decimal128" ? Number(this[key].toString()) : converted;
  });
}

function remember(value) {
  const exact = JSON.stringify(value, function (key, converted) {
    return this[key]?._bsontype ? `${this[key]._bsontype} ${JSON.stringify(converted)}` : converted;
  });
  const checksum = createHash("sha1").update(exact).digest("base64");
  remembered.set(checksum, value);
  return checksum;
}

function functionsOf(client, database) {
  async function indexesOf({name, type}) {
    try {
      const indexes = type === "view" ? [] : await database.collection(name).listIndexes().toArray();
      return indexes.filter((index) => index.name !== "_id_").map(({ns, v, ...index}) => index);
    } catch (error) {
      if (error.code !== NAMESPACE_NOT_FOUND) throw error;
      return [];
    }
  }

  return {
    name: () => [[database.databaseName]],
    async collections() {
      const all = (await database.listCollections().toArray()).filter(({name}) => !name.startsWith("system."));
      return Promise.all(
        all.map(async (each) => [each.name, each.type, remember([each.options, await indexesOf(each)])]),
      );
    },
    async create(name, definition) {
      const [options, indexes] = remembered.get(definition);
      await database.command({create: name, ...options});
      if (indexes.length) await database.command({createIndexes: name, indexes});
    },
    async read(name, limit) {
      const documents = await database.collection(name).find({}, {limit, promoteValues: false}).toArray();
      return documents.map((document) => [remember(document), asJson(document)]);
    },
    async replace(name, checksums) {
      await database.collection(name).deleteMany({});
      if (checksums.length) await database.collection(name).insertMany(checksums.map((each) => remembered.get(each)));
    },
    async drop(name) {
      await client.db(name).dropDatabase();
    },
    // Lists the shadows without a keeper, whose connections are named after its shadow. Any user may list its own.
    async abandoned(prefix) {
      const {databases} = await database.command({listDatabases: 1, nameOnly: true});
      const sessions = await database
        .aggregate([{$currentOp: {allUsers: true, idleConnections: true}}])
        .toArray()
        .catch(() => database.aggregate([{$currentOp: {idleConnections: true}}]).toArray());
      const names = databases.map(({name}) => name).filter((name) => name.startsWith(prefix));
      return names.filter((name) => sessions.every(({appName}) => appName !== name)).map((name) => [name]);
    },
  };
}

exports.connect = async function ({MongoClient}, {url, ...options}, name, shadow) {
  const named = url.replace(/([?&])appname=[^&]*&?/i, "$1").replace(/[?&]$/, "");
  const client = await MongoClient.connect(named, {...options, appname: shadow});
  const functions = functionsOf(client, client.db(name));
  return {
    async execute(statement) {
      const [name, ...args] = JSON.parse(statement);
      return (await functions[name](...args)) || [];
    },
    close: () => client.close(),
  };
};
