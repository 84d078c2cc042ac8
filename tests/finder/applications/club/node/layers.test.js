// Lost updates behind helpers, middleware and a wrapper. The lines that a finding must name are marked.
const express = require("express");
const fs = require("fs");
const Koa = require("koa");
const {Pool} = require("pg");
const request = require("supertest");

const pool = new Pool({connectionString: process.env.DATABASE_URL});
const log = fs.openSync("sql.log", "w");
fs.writeFile("log-rotation.json", "{}", () => {});

async function ask(sql) {
  fs.writeSync(log, `${sql}\n`);
  const client = await pool.connect();
  return client.query(sql).finally(() => client.release());
}

const lookup = async () => (await ask("SELECT * FROM members")).rows[0];
const overwrite = (points) => ask(`UPDATE members SET points = ${points}`);

const catching = (handler) => async (incoming, response, next) => {
  try {
    await handler(incoming, response);
  } catch (error) {
    next(error);
  }
};

const koa = new Koa();
koa.use(async (context, next) => {
  context.state.member = await lookup(); // reads
  await next();
});
koa.use(async function inKoa(context) {
  await overwrite(context.state.member.points + 1); // decides
  context.status = 200;
});

async function preload(_, response, next) {
  response.locals.member = await lookup(); // reads
  next();
}

const wrapped = catching(async (_, response) => {
  await overwrite(response.locals.member.points + 1); // decides
  response.end();
});

function chained(_, response) {
  lookup() // reads
    .then((member) => overwrite(member.points + 1)) // decides
    .then(() => response.end());
}

async function raise(column) {
  const member = await lookup();
  await ask(`UPDATE members SET ${column} = ${member[column] + 1}`);
}

async function delegating(_, response) {
  await raise("points"); // reads and decides
  response.end();
}

const app = express().post("/wrapped", preload, wrapped).post("/chained", chained).post("/delegating", delegating);

beforeAll(() => ask("DROP TABLE IF EXISTS members; CREATE TABLE members (id int PRIMARY KEY, points int)"));
beforeAll(() => ask("INSERT INTO members VALUES (1, 0)"));
afterAll(() => pool.end());

test("koa", () => request(koa.callback()).post("/koa").expect(200));
test.each(["/wrapped", "/chained", "/delegating"])("%s", (path) => request(app).post(path).expect(200));
