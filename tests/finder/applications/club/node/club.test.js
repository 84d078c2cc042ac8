const request = require("supertest");
const app = require("./app");
const store = require("./stores");

beforeEach(async () => {
  await store.reset();
  await store.join("ada");
});
afterAll(() => store.close());

test("a member joins", async () => {
  await request(app).post("/members").send({name: "bob"}).expect(201);
  expect(app.locals.greetings).toBe(1);
});

test("a member joins a team", () => request(app).post("/teams/red/members").send({name: "eve"}).expect(200));

test.each(["points", "file", "redis"])("%s", async (path) => {
  await request(app).post(`/${path}/ada`).expect(200);
  expect((await store.find("ada")).points).toBe(1);
});
