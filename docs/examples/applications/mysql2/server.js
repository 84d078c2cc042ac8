// Keeps notes. Unlike ../serverless-mysql, it reports a broken connection, and repeats nothing.
const http = require("node:http");
const { json } = require("node:stream/consumers");
const db = require("mysql2/promise").createPool({ host: "db", user: "app", database: "app" });

async function handle(request) {
  const author = request.url.split("/").pop();
  if (request.method === "GET") {
    const [notes] = await db.query("SELECT text FROM notes WHERE author = ?", [author]);
    return notes;
  }
  await db.query("INSERT INTO notes (author, text) VALUES (?, ?)", [author, (await json(request)).text]);
  return {};
}

const server = http.createServer((request, response) =>
  handle(request).then(
    (reply) => response.end(JSON.stringify(reply)),
    () => response.writeHead(503).end(),
  ),
);
db.query("CREATE TABLE IF NOT EXISTS notes (id SERIAL, author TEXT, text TEXT)").then(() =>
  server.listen(8000),
);
