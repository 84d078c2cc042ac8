// The tests start and stop a server of their own.
const {MongoMemoryServer} = require("mongodb-memory-server-core");
const request = require("supertest");

test("points", async () => {
  const server = await MongoMemoryServer.create({instance: {launchTimeout: 60000}});
  process.env.DATABASE_URL = server.getUri("club");
  const store = require("./stores");
  try {
    await store.join("ada");
    await request(require("./app")).post("/points/ada").expect(200);
  } finally {
    await store.close();
    await server.stop();
  }
}, 120000);
