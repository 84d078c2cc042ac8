const express = require("express");
const fs = require("fs");
const net = require("net");
const store = require("./stores");

const app = express().use(express.json());
app.locals.greetings = 0;

app.post("/members", async ({body: {name}}, response) => {
  app.locals.greetings++;
  if (await store.find(name)) return response.sendStatus(409);
  try {
    await store.join(name);
  } catch (error) {
    if (process.env.FIXED) return response.sendStatus(409);
    throw error;
  }
  response.sendStatus(201);
});

const effects = {
  points() {},
  file: () => fs.promises.writeFile("file", "x", {flag: "a"}).catch(() => {}),
  redis: () =>
    new Promise((resolve) => {
      const socket = net.connect(process.env.REDIS_PORT, "127.0.0.1").on("error", resolve).on("close", resolve);
      socket.on("data", () => socket.end()).write("INCR redis\r\n");
    }),
};
for (const [path, effect] of Object.entries(effects)) {
  app.post(`/${path}/:name`, async (request, response) => {
    await store.score(await store.find(request.params.name));
    await effect();
    response.sendStatus(200);
  });
}

const team = express.Router();
team.post("/members", async ({body: {name}}, response) => {
  await store.join(name).catch(() => {});
  response.sendStatus(200);
});
team.delete("/members/:name", (request, response) => response.sendStatus(501));
app.use("/teams/:team", team);

const admin = express();
admin.put("/settings", (request, response) => response.sendStatus(501));
app.use("/admin", admin);

module.exports = app;
