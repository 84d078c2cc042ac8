exec /node/bin/node /packages/node_modules/parse-server/bin/parse-server /code/config.json
