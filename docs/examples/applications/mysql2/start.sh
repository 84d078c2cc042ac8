exec /node/bin/node /code/server.js
