services:
  api:
    extends: {file: ../services.yaml, service: http}
    image: laila-applications:dev
    command: python3 gateway/app.py nginx
    depends_on: [backend]
  backend:
    extends: {file: ../services.yaml, service: http}
    command: python3 gateway/app.py backend
