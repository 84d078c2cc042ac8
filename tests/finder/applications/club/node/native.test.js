// Routes that change files through native code, and swallow its errors. This needs Node 22 and the compiled addon.c.
const {once} = require("events");
const http = require("http");
const {Pool} = require("pg");
const request = require("supertest");
const {Worker} = require("worker_threads");

const pool = new Pool({connectionString: process.env.DATABASE_URL});

function openJobs(file) {
  const jobs = new (process.getBuiltinModule("node:sqlite").DatabaseSync)(file);
  jobs.exec("CREATE TABLE IF NOT EXISTS jobs (payload)");
  return () => jobs.exec("INSERT INTO jobs VALUES (zeroblob(10000))");
}

// Each function runs before its request, and returns what the request does.
const setUps = {
  harmless: () => () => {},
  early: () => openJobs("early"),
  late: () => () => openJobs("late")(),
  thread: () => () => once(new Worker(`(${openJobs})("thread")()`, {eval: true}), "exit"),
  kept: () => require("./addon.node").kept,
  append: () => () => require("./addon.node").append(),
  shell: () => () => require("./addon.node").shell(),
};

afterAll(() => pool.end());

test.each(Object.keys(setUps))("%s", async (name) => {
  await pool.query(`CREATE TABLE IF NOT EXISTS ${name} (id serial PRIMARY KEY)`);
  const effect = await Promise.resolve().then(setUps[name]).catch(() => {});
  const server = http.createServer(async (_, response) => {
    await pool.query(`INSERT INTO ${name} DEFAULT VALUES`).then(effect).catch(() => {});
    response.end();
  });
  await request(server).post(`/${name}`).expect(200);
});
