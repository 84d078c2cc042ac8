x-service: &service
  extends: {file: ../services.yaml, service: http}
  image: laila-applications:dev
  environment: {TRANSPORT: "${TRANSPORT:-http}"}
  volumes: ["${TLS_DIRECTORY:-.}:/tls:ro"]

services:
  api: {<<: *service, command: python3 payments/app.py api}
  provider: {<<: *service, command: python3 payments/app.py provider}
