// Copies that keep what later tests need, because a mock has only one answer. Each other route loses a point.
const express = require("express");
const {Pool} = require("pg");
const request = require("supertest");

const pool = new Pool({connectionString: process.env.DATABASE_URL});
const app = express();
const never = () => new Promise(() => {});
const answers = [];
const notify = () => answers.pop() ?? never();
let lock = Promise.resolve();

app.post("/hangs", (_, response) => {
  lock = lock.then(async () => {
    await pool.query("UPDATE members SET points = 5");
    await notify(); // waits
    response.end();
  });
});

app.post("/abandons", async (_, response) => {
  const client = await pool.connect();
  await client.query("BEGIN");
  await client.query("UPDATE members SET points = 5");
  response.status(answers.pop() ?? 500);
  if (response.statusCode === 200) await client.query("COMMIT").then(() => client.release());
  response.end();
});

app.post("/fails", async (_, response) => {
  let release;
  lock = new Promise((resolve) => (release = resolve));
  await pool.query("UPDATE members SET points = 5");
  response.status(answers.pop() ?? 500).end();
  if (response.statusCode === 200) release();
});

async function score(_, response) {
  await lock;
  const {points} = (await pool.query("SELECT points FROM members")).rows[0];
  await pool.query("UPDATE members SET points = $1", [points + 1]);
  response.end();
}

for (const path of ["hangs", "abandons", "fails", "polls"]) app.post(`/after-${path}`, score);

beforeEach(async () => {
  await pool.query("DROP TABLE IF EXISTS members; CREATE TABLE members (id int PRIMARY KEY, points int)");
  await pool.query("INSERT INTO members VALUES (1, 0)");
});
afterAll(() => pool.end());

describe.each(["hangs", "abandons", "fails"])("a copy that %s", (path) => {
  test("comes first", () => {
    answers.push(200);
    return request(app).post(`/${path}`).expect(200);
  });
  test("is followed by another test", () => request(app).post(`/after-${path}`).expect(200));
});

describe("a request that is left waiting", () => {
  let poll;
  afterAll(() => poll.end());
  test("comes first", async () => {
    poll = await new Promise((resolve) => {
      app.get("/polls", (_, response) => resolve(response));
      request(app).get("/polls").end(never);
    });
  });
  test("is followed by another test", () => request(app).post("/after-polls").expect(200));
});
