DATABASE=mongodb
npm=(parse-server@9.12.0)
