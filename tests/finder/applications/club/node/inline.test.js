// Anonymous handlers with races on the same tables, which only their routes tell apart.
const express = require("express");
const {Pool} = require("pg");
const request = require("supertest");

const pool = new Pool({connectionString: process.env.DATABASE_URL});
const isSet = async (name) => (await pool.query("SELECT * FROM settings WHERE name = $1", [name])).rowCount;
const set = (name) => pool.query("INSERT INTO settings VALUES ($1)", [name]);

async function increment(column) {
  const {rows} = await pool.query("SELECT * FROM votes");
  await pool.query(`UPDATE votes SET ${column} = $1`, [rows[0][column] + 1]);
}

async function withClient(work) {
  const client = await pool.connect();
  await work(client).finally(() => client.release());
}

async function abstain(_, response) {
  await withClient(async (client) => {
    const {rows} = await client.query("SELECT blank FROM votes");
    await client.query("UPDATE votes SET blank = $1", [rows[0].blank + 1]);
  });
  response.end();
}

const app = express().post("/abstentions", abstain);
app.use("/me", async (_, __, next) => {
  if (!(await isSet("me"))) await set("me");
  next();
});
app.get("/me/feed", (_, response) => response.end());
app.get("/theme", async (_, response) => {
  if (!(await isSet("theme"))) await set("theme");
  response.end();
});
app.get("/layout", async (_, response) => {
  if (!(await isSet("layout"))) await set("layout");
  response.end();
});
app.get("/votes/:topic", async (_, response) => {
  await increment("seen");
  response.end();
});
app.post("/votes/:topic\\:up", async (_, response) => {
  await increment("up");
  response.end();
});
app.post("/votes/:topic\\:down", async (_, response) => {
  await increment("down");
  response.end();
});

beforeAll(() =>
  pool.query(`
    DROP TABLE IF EXISTS settings, votes;
    CREATE TABLE settings (name text PRIMARY KEY);
    CREATE TABLE votes (id int PRIMARY KEY, seen int, up int, down int, blank int);
    INSERT INTO votes VALUES (1, 0, 0, 0, 0)`),
);
afterAll(() => pool.end());

test.each(["/theme", "/layout", "/me/feed", "/votes/tea"])("GET %s", (path) => request(app).get(path).expect(200));
test.each(["/votes/tea:up", "/votes/tea:down", "/abstentions"])("%s", (path) => request(app).post(path).expect(200));
