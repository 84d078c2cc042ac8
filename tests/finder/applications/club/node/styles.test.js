// The same lost point in several styles, each of which once hid it; and effects that the guard once missed.
const {once} = require("events");
const express = require("express");
const fs = require("fs");
const Koa = require("koa");
const Router = require("@koa/router");
const {MongoClient} = require("mongodb");
const os = require("os");
const request = require("supertest");
const {setTimeout: sleep} = require("timers/promises");
const {Worker} = require("worker_threads");

const client = new MongoClient(process.env.DATABASE_URL);
const name = new URL(process.env.DATABASE_URL).pathname.slice(1);
const members = client.db().collection("members");
const scoreSafely = () => members.updateOne({}, {$inc: {points: 1}});

async function score() {
  const {_id, points} = await members.findOne();
  await members.updateOne({_id}, {$set: {points: points + 1}});
}

function post(path, handle) {
  const app = express().post(path, async (_, response) => {
    await handle(response);
    response.end();
  });
  return request(app).post(path).expect(200);
}

beforeEach(() => members.replaceOne({}, {points: 0}, {upsert: true}));
afterAll(() => client.close());

test("a parameter in Koa", async () => {
  const router = new Router().post("/koa/:name", async (context) => {
    await score();
    context.status = 200;
  });
  await request(new Koa().use(router.routes()).callback()).post("/koa/ada").expect(200);
});

test("a body with a length", () =>
  post("/length", (response) => score().then(() => response.set("content-length", "2").write("ok"))));

// Only in the isolated run, so that a slow machine cannot fail the test itself.
test(
  "its own timeout",
  () => post("/timeout", () => sleep(20).then(score)),
  process.env.LAILA_LAB_ISOLATED ? 10 : 60000,
);

test("a new collection", async () => {
  const badges = client.db().collection("badges");
  await badges.drop().catch(() => {});
  await post("/badges", async () => (await badges.findOne()) || badges.insertOne({title: "gold"}));
});

test("a mock with one answer", async () => {
  const isCareless = jest.fn().mockReturnValueOnce(true);
  await post("/mock", () => (isCareless() ? score() : scoreSafely()));
});

test("a spy that counts the copies", async () => {
  const spy = jest.fn(scoreSafely);
  await post("/spy", spy);
  expect(spy).toHaveBeenCalledTimes(1);
  await post("/spy", score);
});

const effects = {
  archive: () => members.aggregate([{$project: {_id: 0}}, {$merge: {into: {db: name, coll: "archive"}}}]).toArray(),
  signal: () => process.kill(Number(process.env.BYSTANDER), "SIGCONT"),
  worker: () => once(new Worker("require('fs').appendFileSync('worker', 'x')", {eval: true, env: {}}), "exit"),
  cache: () => fs.appendFileSync("../node_modules/.cache/queue", "x"),
  async stamp() {
    const file = await fs.promises.open("stamp");
    await file.utimes(0, (await file.stat()).mtimeMs / 1000 + 1).finally(() => file.close());
  },
  mode: () => fs.fchmodSync(fs.openSync("stamp"), 0o600),
  link() {
    const directory = fs.mkdtempSync(`${os.tmpdir()}/club-`);
    fs.symlinkSync(__dirname, `${directory}/project`);
    fs.appendFileSync(`${directory}/project/link`, "x");
    fs.rmSync(directory, {recursive: true});
  },
};
test.each(Object.keys(effects))("%s", (effect) => post(`/${effect}`, () => scoreSafely().then(effects[effect])));
