topology: postgres
server: {existingSecret: my-database}
