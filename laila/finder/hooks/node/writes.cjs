// Tells writes from reads. The lab generates writes.json from `laila.lab.remote.protocols.writes`.
"use strict";

const definition = require("../writes.json");

const INERT = new RegExp(definition.inert.PostgreSQL, "gis");
const WRITE = new RegExp(definition.write, "is");

// Returns the name of the collection to which a pipeline writes, if there is one.
exports.outputOf = function (pipeline) {
  const output = pipeline.flatMap((stage) => definition.mongodb_stages.map((name) => stage?.[name])).find(Boolean);
  const target = output?.into ?? output;
  return target?.coll ?? target;
};

exports.isSqlWrite = (sql) => WRITE.test(sql.replace(INERT, " "));
exports.isMongoWrite = (command, pipeline) =>
  Boolean(exports.outputOf(pipeline)) || definition.mongodb_commands.includes(command.toLowerCase());
