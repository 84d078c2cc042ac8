// The same lost point, through Knex or Mongoose, behind responses that a client has in full before `end` is called.
const compression = require("compression");
const {once} = require("events");
const fastify = require("fastify")();
const http = require("http");
const {Readable} = require("stream");
const {pipeline} = require("stream/promises");
const request = require("supertest");

const {DATABASE_URL} = process.env;
const CHUNK = "x".repeat(100_000);

function withKnex() {
  const knex = require("knex")({client: "pg", connection: DATABASE_URL});
  return {
    async open() {
      await knex.raw("DROP TABLE IF EXISTS members; CREATE TABLE members (id serial PRIMARY KEY, points int)");
      await knex("members").insert({points: 0});
    },
    async score() {
      const {points} = await knex("members").first();
      await knex("members").update({points: points + 1});
    },
    close: () => knex.destroy(),
  };
}

function withMongoose() {
  const mongoose = require("mongoose");
  const Member = mongoose.model("Member", {points: Number});
  return {
    open: () => mongoose.connect(DATABASE_URL).then(() => Member.create({points: 0})),
    async score() {
      const member = await Member.findOne();
      member.points += 1;
      await member.save();
    },
    close: () => mongoose.disconnect(),
  };
}

const store = DATABASE_URL.startsWith("mongodb") ? withMongoose() : withKnex();
const handler = () => store.score().then(() => "ok");
fastify.post("/fastify/:name/*", handler);
fastify.post("/inject", handler);
fastify.post("/gone", {preHandler: async (_, reply) => void reply.code(410).send()}, handler);

beforeAll(() => Promise.all([store.open(), fastify.ready()]));
afterAll(() => store.close());

test("Fastify", () => request(fastify.server).post("/fastify/ada/any/path").expect(200, "ok"));
test("inject", () => fastify.inject({method: "POST", url: "/inject"}));
test("a hook answers", () => request(fastify.server).post("/gone").expect(410));

function serve(answer) {
  return http.createServer((_, response) => store.score().then(() => answer(response)));
}

const answers = {
  callback: (response) => response.writeHead(200, {"content-length": 2}).write("ok", () => response.end()),
  compressed(response) {
    compression()(response.req, response, () => response.setHeader("content-type", "text/plain").end(CHUNK));
  },
  flushed(response) {
    response.writeHead(204).flushHeaders();
    response.end();
  },
  stream(response) {
    return pipeline(Readable.from([CHUNK, CHUNK]), response.writeHead(200, {"content-length": 2 * CHUNK.length}));
  },
};
test.each(Object.keys(answers))("%s", (name) => request(serve(answers[name])).post(`/${name}`));

test("a stream that ends only when its client has read from it", async () => {
  let events;
  const server = serve((response) => {
    events ??= response;
    if (events === response) response.write("data: 1\n\n");
    else response.end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `http://127.0.0.1:${server.address().port}/events`;
  const [response] = await once(http.request(url, {method: "POST", agent: false}).end(), "response");
  events.end();
  await response.toArray();
  server.close();
});
