const {MongoClient} = require("mongodb");
const {Pool} = require("pg");

const {DATABASE_URL, FIXED} = process.env;

function postgres() {
  const pool = new Pool({connectionString: DATABASE_URL});
  return {
    reset: () => pool.query("DROP TABLE IF EXISTS members; CREATE TABLE members (name text PRIMARY KEY, points int)"),
    find: async (name) => (await pool.query("SELECT * FROM members WHERE name = $1", [name])).rows[0],
    async join(name) {
      await pool.query("INSERT INTO members VALUES ($1, 0)", [name]);
    },
    async score({name, points}) {
      await pool.query(`UPDATE members SET points = ${FIXED ? "points" : points} + 1 WHERE name = $1`, [name]);
    },
    close: () => pool.end(),
  };
}

function mongodb() {
  const client = new MongoClient(DATABASE_URL);
  const members = client.db().collection("members");
  return {
    reset: () => members.deleteMany({}).then(() => members.createIndex({name: 1}, {unique: true})),
    find: (name) => members.findOne({name}),
    async join(name) {
      await members.insertOne({name, points: 0});
    },
    async score({name, points}) {
      await members.updateOne({name}, FIXED ? {$inc: {points: 1}} : {$set: {points: points + 1}});
    },
    close: () => client.close(),
  };
}

module.exports = DATABASE_URL.startsWith("mongodb") ? mongodb() : postgres();
